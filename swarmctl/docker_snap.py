"""Detects a ``docker`` command that is a snap, and whose confinement keeps it from our socket.

snapd's ``docker`` interface allows only the path ``/run/docker.sock``, and AppArmor judges a
symbolic link by its target.
"""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from pathlib import Path
from typing import Final

from swarm.contract import DOCKER_SOCKET, RUN_DIR
from swarm.reports.problems import Problem

PROBE_TIMEOUT: Final = 20.0

_DEFAULT_ADDRESS: Final = f"unix://{RUN_DIR}/{DOCKER_SOCKET}"


def snap_problem(address: str = _DEFAULT_ADDRESS) -> Problem | None:
    """Return a problem if ``docker`` is a snap, unless it reaches the API at ``address``.

    The command is run to find out, because some distributions do not confine snaps.
    """
    docker = shutil.which("docker") or shutil.which("/snap/bin/docker")
    if docker is None or not _is_snap(Path(docker)) or not address.startswith("unix://"):
        return None
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        command = [docker, "--host", address, "version"]
        subprocess.run(command, capture_output=True, timeout=PROBE_TIMEOUT, check=True)
        return None
    return Problem(
        text=f"the docker command is a snap, and cannot reach {address}, even through a link",
        remedy="install Docker's client and Compose from packages, as described at "
        "https://docs.docker.com/engine/install/",
    )


def _is_snap(program: Path) -> bool:
    return program.match("snap/bin/*") or program.resolve().name == "snap"
