"""Finds out whether dockerd would start with an edited configuration, by starting a second one.

``dockerd --validate`` only parses the settings. The second engine has empty directories, a
containerd of its own, and private mount, network and PID namespaces, so it cannot affect the first.
Settings that refer to something outside these are checked here instead.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import re
import socket
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from swarm.docker.reloads import release_of
from swarm.errors import HostError, UnavailableError
from swarm.linux.peers import below
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.launch import DRIVER_VARIABLE, Launch, WouldNotStartError
from swarmctl.migrate.options import Options
from swarmctl.migrate.storage import Location

TRIAL_SECONDS: Final = 120
"""Time after which a second engine that has neither started nor failed is killed."""

MAX_QUOTED: Final = 600
"""Maximum number of characters that are quoted from Docker's output."""

_VALIDATES: Final = (23,)
"""First Docker version with ``dockerd --validate``."""

_SOCKET: Final = "/run/docker/trial.sock"
_ISOLATION: Final = (
    *("unshare", "--mount", "--propagation=slave", "--net", "--pid", "--mount-proc"),
    *("--kill-child", "sh", "-ec"),
    # Through D-Bus, dockerd would have firewalld change the host's rules.
    """mkdir -p /run/docker
    for path in /run/docker /run/containerd /run/dbus; do
      [ ! -d $path ] || mount -t tmpfs none $path
    done
    exec timeout --signal=KILL "$@"
    """,
    *("sh", str(TRIAL_SECONDS)),
)
_HOST_VARIABLES: Final = ("LISTEN_", "NOTIFY_SOCKET", "DBUS_", "DOCKER_TMPDIR", DRIVER_VARIABLE)
_POOL_DRIVERS: Final = ("btrfs", "devicemapper", "zfs")
"""Storage drivers that change more than their directory."""
_PLUGIN_DIRS: Final = ("/run/docker/plugins", "/etc/docker/plugins", "/usr/lib/docker/plugins")
_NOISE: Final = re.compile(r"""level"?[=:]"?(trace|debug|info|warn|error)|^Usage:|^(See|Run) '""")


def try_start(docker: Docker, proc: Path, launch: Launch, options: Options, driver: str) -> None:
    """Check that a launch with these settings would bring the engine in ``proc`` back.

    ``driver`` is the storage driver that the real data would select, or empty if none.

    Raises:
        WouldNotStartError: it would not.
        HostError, OSError: no second engine can run on this host, so that remains unknown.
    """
    info = docker.call("GET", "/info")
    if release_of(info["ServerVersion"]) >= _VALIDATES:
        _validate(launch)
    options.put("graph")
    stand_in = "native" if options.feature("containerd-snapshotter") else "vfs"
    if driver in _POOL_DRIVERS:
        options.put("storage-opts")
    options.put("storage-driver", stand_in if driver in _POOL_DRIVERS else driver)
    _check_host(options, proc)
    _leave_out_plugins(options, docker, proc)
    root = Path(info["DockerRootDir"])
    try:
        probed = _start(launch, options, root)
    except WouldNotStartError as error:
        minimal = Options(["--storage-driver=vfs", "--bridge=none", "--iptables=false"], {})
        try:
            _start(launch, minimal, root)
        except WouldNotStartError as second:
            raise HostError(f"a second dockerd cannot run here: {second.reason}") from error
        raise
    Location("the storage driver", info["Driver"], driver or probed).require_same()


def last_error(output: str) -> str:
    """Return the message with which dockerd has exited, given its output."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    messages = [line for line in lines if not _NOISE.search(line)] or lines[-1:]
    starts = [line for line in messages if line.startswith(("failed to ", "unable to ", "panic:"))]
    if starts:
        messages = messages[messages.index(starts[-1]) :]
    return " ".join(dict.fromkeys(messages))[:MAX_QUOTED]


def _validate(launch: Launch) -> None:
    result = subprocess.run(
        [launch.program, "--validate", *launch.arguments],
        cwd=launch.directory,
        env=launch.environment,
        capture_output=True,
        check=False,
    )
    if result.returncode:
        raise WouldNotStartError(last_error(result.stderr.decode(errors="replace")))


def _check_host(options: Options, proc: Path) -> None:
    """Check and remove the settings that name the host's addresses, sockets and bridges."""
    for host in options.values("hosts"):
        if not host.startswith(("unix://", "fd://")):
            _check_address(host.removeprefix("tcp://"), proc)
    if address := options.value("metrics-addr"):
        _check_address(address, proc)
        host, _, port = address.rpartition(":")
        if host:  # The second engine's namespace lacks this address.
            options.put("metrics-addr", f"0.0.0.0:{port}")
    if path := options.value("containerd").removeprefix("unix://"):
        if not (below(proc / "root", path).is_socket() or Path(path).is_socket()):
            raise WouldNotStartError(f"containerd does not listen on {path}")
        options.put("containerd")
    if options.value("bridge") in {name for _, name in socket.if_nameindex()}:
        options.put("bridge", "none")


def _check_address(address: str, proc: Path) -> None:
    """Check that Docker can listen on a TCP address, once the running engine has ended."""
    port = 0
    try:
        url = urlsplit(f"//{address}")
        port = url.port or 0
        family = socket.AF_INET6 if "[" in address else socket.AF_INET
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((url.hostname or "", port))
    except (OSError, ValueError) as error:
        is_taken = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
        if not (is_taken and _holds_port(proc, port)):
            raise WouldNotStartError(f"it cannot listen on {address}: {error}") from error


def _holds_port(proc: Path, port: int) -> bool:
    held = {os.path.realpath(link).rpartition("/")[2] for link in (proc / "fd").iterdir()}
    for table in (proc / "net").glob("tcp*"):
        for fields in map(str.split, table.read_text().splitlines()):
            if fields[1].endswith(f":{port:04X}") and f"socket:[{fields[9]}]" in held:
                return True
    return False


def _leave_out_plugins(options: Options, docker: Docker, proc: Path) -> None:
    """Remove the settings that name an installed plugin, which the second engine lacks."""
    installed = set()
    for plugin in docker.call("GET", "/plugins") or ():
        if plugin["Enabled"]:
            installed |= {plugin["Name"], plugin["Name"].removesuffix(":latest")}
    for directory in _PLUGIN_DIRS:
        installed |= {path.stem for path in below(proc / "root", directory).glob("*")}
    if missing := set(options.values("authorization-plugins")) - installed:
        raise WouldNotStartError(f"the authorization plugin {min(missing)} is not installed")
    options.put("authorization-plugins")
    if options.value("log-driver") in installed:
        options.put("log-driver")
        options.put("log-opts")


def _start(launch: Launch, options: Options, root: Path) -> str:
    """Run a second engine in a directory below ``root``, and return its storage driver."""
    environment = {
        name: value
        for name, value in launch.environment.items()
        if not name.startswith(_HOST_VARIABLES)
    }
    with tempfile.TemporaryDirectory(prefix="overswarm-trial-", dir=root) as directory:
        Path(directory).chmod(0o711)  # for userns-remap
        options.put("data-root", f"{directory}/data")
        options.put("exec-root", "/run/docker")
        options.put("pidfile", "/run/docker/trial.pid")
        options.put("hosts", f"unix://{_SOCKET}")
        options.put("config-file", f"{directory}/daemon.json")
        Path(directory, "daemon.json").touch(0o600)
        Path(directory, "daemon.json").write_text(json.dumps(options.settings))
        with (
            subprocess.Popen(
                [*_ISOLATION, launch.program, *options.arguments],
                cwd=launch.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            ) as process,
            ThreadPoolExecutor(1) as pool,
        ):
            output = pool.submit(process.communicate)  # It returns when all processes have ended.
            try:
                second = Docker(f"/proc/{process.pid}/root{_SOCKET}")
                while not wait([output], timeout=0.1).done:
                    with contextlib.suppress(UnavailableError):
                        return str(second.call("GET", "/info")["Driver"])
            finally:
                process.kill()
    text = output.result()[0].decode(errors="replace").replace(f"{directory}/", "")
    raise WouldNotStartError(last_error(text) or f"it did not answer within {TRIAL_SECONDS} s")
