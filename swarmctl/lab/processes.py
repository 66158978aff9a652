"""Starts, finds and kills the processes of a lab host.

A process belongs to a host if it inherited the host's environment variable, if it is in the host's
network namespace, or if it is one of our Python modules and was started with a path of the host:
the processes that hold containers have namespaces and an environment of their own.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from swarm.contract import DOCKER_SOCKET, SWARM_CONFIG, SWARM_HOST, SWARM_LAB
from swarm.docker.address_pools import PODMAN_DROP_IN
from swarm.errors import DeadlineError, HostError
from swarmctl.lab.state import LabState, with_port

HOST_VARIABLE: Final = "SWARM_LAB_HOST"
TIMEOUT_FACTOR: Final = float(os.environ.get("SWARM_LAB_TIMEOUT_FACTOR") or 1)
"""Multiplier for all lab timeouts. Emulated machines are 10 to 20 times slower."""

KILL_TIMEOUT: Final = 5.0
MIN_PAUSE: Final = 0.02
MAX_PAUSE: Final = 0.5

_daemons: Final[set[int]] = set()
"""PIDs of the daemons that this process has started and not yet reaped."""


def environment(lab: LabState, host: str) -> dict[str, str]:
    """Return the environment for commands on a host."""
    path = f"{Path(sys.executable).parent}:{os.environ.get('PATH', os.defpath)}"
    has_daemon = host in lab.hosts and lab.hosts[host].role != "bare"
    docker = lab.run_dir(host) / DOCKER_SOCKET if has_daemon else lab.engine_socket(host)
    podman = lab.podman_dir(host)
    podman_files = {
        "CONTAINERS_CONF": str(podman / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(podman / "storage.conf"),
    }
    narrowed_pools = lab.run_dir(host) / "runtimes" / PODMAN_DROP_IN
    if narrowed_pools.exists():  # CONTAINERS_CONF makes Podman skip all drop-in files
        podman_files["CONTAINERS_CONF_OVERRIDE"] = str(narrowed_pools)
    podman_variables = podman_files if podman.is_dir() else {}
    return {
        **os.environ,
        HOST_VARIABLE: f"{lab.name}/{host}",
        SWARM_HOST: lab.socket(host),
        "DOCKER_HOST": f"unix://{docker}",
        SWARM_CONFIG: str(lab.config(host)),
        SWARM_LAB: lab.name,
        "PATH": path,
        **podman_variables,
    }


def command(lab: LabState, host: str, argv: Sequence[str]) -> list[str]:
    """Return the arguments that run a command in the namespaces of a host."""
    return ["nsenter", f"--net={lab.netns(host)}", f"--uts={lab.uts(host)}", "--", *argv]


METRICS_PORT: Final = 9323
API_PORT: Final = 2376
"""Port on which each lab host serves the Docker API over TLS."""


def prepare_daemon(lab: LabState, host: str) -> tuple[str, ...]:
    """Create the directories of a host's daemon, and return its options."""
    lab.run_dir(host).mkdir(parents=True, exist_ok=True)
    lab.state_dir(host).mkdir(parents=True, exist_ok=True)
    directories = ("--state-dir", str(lab.state_dir(host)), "--run-dir", str(lab.run_dir(host)))
    # Containers of the lab run this Python and this source.
    shared = {sys.prefix, sys.base_prefix, str(Path(__file__).parents[2])} - {"/usr"}
    address = lab.require(host).local_address
    options = list(directories)
    options += ["--engine", str(lab.engine_socket(host))]
    options += ["--metrics-addr", with_port(address, METRICS_PORT)]
    options += ["--api-addr", with_port(address, API_PORT)]
    for path in sorted(shared):
        options += ["--share", path]
    return tuple(options)


def start_daemon(lab: LabState, host: str) -> int:
    """Start a host's daemon in a new session, with its output in the log, and return its PID."""
    options = prepare_daemon(lab, host)
    # -P: modules in the current directory must not run, least of all as root.
    argv = command(lab, host, [sys.executable, "-P", "-m", "agent", *options])
    argv = ["setsid", *argv]  # some Python builds lack posix_spawn's setsid option
    with lab.log(host).open("ab") as log, Path(os.devnull).open("rb") as null:
        pid = os.posix_spawnp(
            argv[0],
            argv,
            environment(lab, host),
            file_actions=[
                (os.POSIX_SPAWN_DUP2, null.fileno(), 0),
                (os.POSIX_SPAWN_DUP2, log.fileno(), 1),
                (os.POSIX_SPAWN_DUP2, log.fileno(), 2),
            ],
        )
    _daemons.add(pid)
    return pid


def start_time(pid: int) -> int:
    """Return when a process was started, in clock ticks since boot; 0 if it has ended.

    A process shows as a zombie once its first thread has ended, but it keeps its locks and ports
    until the last one has.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return 0
    fields = stat.rpartition(")")[2].split()
    state = fields[0]
    threads = int(fields[17])
    started = int(fields[19])
    return 0 if state == "Z" and threads <= 1 else started


def is_running(pid: int, started: int) -> bool:
    """Return whether the process with this PID and start time is still running."""
    return pid > 0 and start_time(pid) == started


def processes_of(lab: LabState, host: str) -> Iterator[int]:
    """Yield the ids of a host's processes, except for this process."""
    variable = f"{HOST_VARIABLE}={lab.name}/{host}".encode()
    directory = f"{lab.run_root / host}/".encode()
    try:
        netns = lab.netns(host).stat()
    except OSError:
        netns = None
    entry = lab.hosts.get(host)
    daemon = entry.pid if entry is not None and is_running(entry.pid, entry.started) else 0
    for process in Path("/proc").iterdir():
        if not process.name.isdigit() or int(process.name) == os.getpid():
            continue
        try:
            if (
                int(process.name) == daemon
                or belongs_to_lab(process, variable, directory)
                or (netns is not None and os.path.samestat(netns, (process / "ns/net").stat()))
            ):
                yield int(process.name)
        except OSError:
            continue


def belongs_to_lab(process: Path, variable: bytes, directory: bytes) -> bool:
    """Return whether the process at ``/proc/PID`` belongs to a host, or to any host of a lab.

    Args:
        process: its directory in ``/proc``.
        variable: ``NAME=LAB/HOST``, or ``NAME=LAB`` for all hosts.
        directory: the host's path. A Python module or container monitor belongs to the host if one
            of its arguments starts with this path.

    Raises:
        OSError: the process has ended.
    """
    for entry in (process / "environ").read_bytes().split(b"\0"):
        if entry == variable or entry.startswith(variable + b"/"):
            return True
    arguments = (process / "cmdline").read_bytes().split(b"\0")
    is_relevant = b"-m" in arguments or arguments[0] == b"conmon"
    return is_relevant and any(argument.startswith(directory) for argument in arguments)


def find_module(lab: LabState, host: str, module: str) -> list[int]:
    """Return the processes of a host that run a Python module."""
    pids = []
    for pid in processes_of(lab, host):
        try:
            arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if b"-m" in arguments and module.encode() in arguments:
            pids.append(pid)
    return pids


def send_signal(pids: Sequence[int], number: int) -> None:
    """Send a signal to the processes that still exist."""
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            continue


def kill_all(lab: LabState, host: str) -> None:
    """Kill every process of a host and wait until they have ended.

    Raises:
        HostError: some processes do not exit in time.
    """
    _remove_containers(lab.run_dir(host))
    engine = lab.engine_socket(host)
    if engine.exists():
        _remove_docker_containers(engine)
    deadline = time.monotonic() + KILL_TIMEOUT
    while remaining := [pid for pid in processes_of(lab, host) if start_time(pid)]:
        if time.monotonic() > deadline:
            raise HostError(f"processes of host {host} cannot be killed: {remaining}")
        send_signal(remaining, signal.SIGKILL)
        time.sleep(0.05)
    reap_children()


def _remove_containers(run_dir: Path) -> None:
    """Delete crun's containers. Merely killing their processes would leave the cgroups behind."""
    root = run_dir / "crun"
    if not root.is_dir():
        return
    for path in root.iterdir():
        command = ["crun", f"--root={root}", "delete", "--force", path.name]
        subprocess.run(command, check=False, capture_output=True)


def _remove_docker_containers(engine: Path) -> None:
    docker = ["docker", "-H", f"unix://{engine}"]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        listed = subprocess.run(
            [*docker, "ps", "-aq"],
            check=False,
            capture_output=True,
            text=True,
            timeout=KILL_TIMEOUT,
        )
        if containers := listed.stdout.split():
            command = [*docker, "rm", "-f", *containers]
            subprocess.run(command, check=False, capture_output=True, timeout=4 * KILL_TIMEOUT)


def reap_children() -> None:
    """Reap the daemons that have exited, so that they do not remain as zombies.

    Other children are left alone, because ``subprocess`` would report exit status 0 for a process
    that has already been reaped.
    """
    for pid in _daemons.copy():
        with contextlib.suppress(ChildProcessError):
            if not os.waitpid(pid, os.WNOHANG)[0]:
                continue
        _daemons.discard(pid)


def wait_until(
    condition: Callable[[], bool],
    *,
    seconds: float,
    what: str | Callable[[], str],
    pause: float | None = None,
) -> None:
    """Wait until a condition is true.

    A check may start processes, which compete with what it waits for. So the pause between checks
    grows with the time that has passed and with the cost of a check, up to ``MAX_PAUSE``.
    Measurements give a fixed ``pause`` instead.

    Raises:
        DeadlineError: the wait timed out. ``what`` is the message or returns it.
    """
    timeout = seconds * TIMEOUT_FACTOR
    start = checked = time.monotonic()
    while not condition():
        now = time.monotonic()
        if now > start + timeout:
            message = what if isinstance(what, str) else what()
            raise DeadlineError(f"{message} (waited {timeout:g} s)")
        grown = max(MIN_PAUSE, (now - start) / 5, now - checked)
        time.sleep(pause or min(grown, MAX_PAUSE * TIMEOUT_FACTOR**0.5))
        checked = time.monotonic()
