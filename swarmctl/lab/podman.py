"""Podman on the hosts of a lab: ``swarm lab exec w1 -- podman run --network blue ...``.

Podman has no daemon. Each host's environment gives it separate containers, images and networks.
"""

from __future__ import annotations

import contextlib
import functools
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from swarm.errors import HostError
from swarm.util.files import replace_file
from swarmctl.lab import processes
from swarmctl.lab.image import IMAGE, busybox_image
from swarmctl.lab.state import LabState

TIMEOUT: Final = 60.0

_UNIFIED: Final = Path("/sys/fs/cgroup/unified")
"""A directory that exists on hosts with hybrid cgroups (v1 and v2), which crun does not support."""

_CONTAINERS: Final = """\
[engine]
runtime = "{runtime}"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
env = ["PODMAN_IGNORE_CGROUPSV1_WARNING=1"]
static_dir = "{data}/storage/libpod"
volume_path = "{data}/storage/volumes"
tmp_dir = "{run}/tmp"
helper_binaries_dir = ["{helpers}", "/usr/libexec/podman", "/usr/lib/podman", "/usr/bin"]
[network]
network_backend = "{backend}"
cni_plugin_dirs = ["{runtimes}/usr/lib/cni", "/usr/lib/cni"]
netavark_plugin_dirs = ["{runtimes}/usr/lib/netavark"]
network_config_dir = "{runtimes}/{networks}"
"""
_STORAGE: Final = """\
[storage]
driver = "vfs"
graphroot = "{data}/storage"
runroot = "{run}/storage"
"""


def is_installed() -> bool:
    return shutil.which("podman") is not None


def configure(lab: LabState, host: str) -> None:
    """Write a lab host's Podman configuration, if Podman is installed."""
    program = shutil.which("podman")
    if program is None:
        return
    has_cni = _major_version(program) < 5
    data = lab.podman_dir(host)
    values = {
        "data": data,
        "run": lab.run_root / host / "podman",
        "runtimes": lab.run_dir(host) / "runtimes",
        "helpers": Path(program).resolve().parent.parent / "lib/podman",
        "backend": "cni" if has_cni else "netavark",
        "networks": "etc/cni/net.d" if has_cni else "etc/containers/networks",
        "runtime": "runc" if _UNIFIED.is_dir() else "crun",
    }
    data.mkdir(parents=True, exist_ok=True)
    for name, template in (("containers.conf", _CONTAINERS), ("storage.conf", _STORAGE)):
        replace_file(data / name, template.format(**values).encode())


@functools.cache
def _major_version(program: str) -> int:
    """Return Podman's major version, or 0 if it cannot be determined.

    A broken installation is reported when it is first used.
    """
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        text = subprocess.check_output(
            [program, "--version"], text=True, timeout=TIMEOUT, stderr=subprocess.DEVNULL
        )
        if match := re.search(r"version (\d+)", text):
            return int(match[1])
    return 0


def load_image(lab: LabState, host: str) -> None:
    """Import the lab's busybox image into a host's Podman.

    Raises:
        HostError: Podman failed.
    """
    _run(lab, host, ["import", "-", IMAGE], busybox_image("hello from podman"))


def remove_containers(lab: LabState, host: str) -> None:
    """Remove a host's Podman containers. Our daemon should still be running to detach them.

    Raises:
        HostError: Podman failed.
    """
    if (lab.podman_dir(host) / "storage").is_dir():
        _run(lab, host, ["rm", "--all", "--force", "--time", "0"])


def _run(lab: LabState, host: str, words: Sequence[str], data: bytes = b"") -> None:
    try:
        subprocess.run(
            processes.command(lab, host, ["podman", *words]),
            env=processes.environment(lab, host),
            input=data,
            capture_output=True,
            timeout=TIMEOUT * processes.TIMEOUT_FACTOR,
            check=True,
        )
    except subprocess.TimeoutExpired as error:
        raise HostError(f"'podman {words[0]}' timed out on {host}") from error
    except subprocess.CalledProcessError as error:
        text = error.stderr.decode(errors="replace").strip()
        raise HostError(f"'podman {words[0]}' failed on {host}: {text}") from error
