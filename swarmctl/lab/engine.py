"""Runs a stock Docker engine on a host of a lab.

The engine runs in the host's network namespace, with its own mount and PID namespaces and a private
``/run``. So several engines can run on one machine, and killing the first process of the PID
namespace ends everything in it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from swarm.errors import HostError, SwarmError
from swarm.linux import libc
from swarmctl.lab.cluster import Lab
from swarmctl.lab.hosts import unmount_below
from swarmctl.lab.image import BUSYBOX, IMAGE, busybox_image
from swarmctl.lab.processes import wait_until
from swarmctl.lab.state import SUBNET

__all__ = [
    "BUSYBOX",
    "IMAGE",
    "DockerEngine",
    "busybox_image",
    "destroy_engines",
    "installed_version",
    "missing_programs",
    "require_engine",
    "start_engines",
]

PACKAGES: Final = ("docker.io", "iptables", "busybox-static")
DIAGNOSTIC_PORT: Final = 2000
"""Loopback port of the engine's NetworkDB diagnostic server, which starts on a config reload."""

START_TIMEOUT: Final = 90.0
STOP_TIMEOUT: Final = 60.0

_PROGRAMS: Final = [
    "dockerd",
    "containerd",
    "runc",
    "docker",
    "iptables",
    "unshare",
    "nsenter",
    "mount",
]
_INIT: Final = (
    'mount --bind "$1" /etc/resolv.conf && mkdir -p "$2" && cd "$2" && '
    'mount -t tmpfs -o mode=755 tmpfs /run && mkdir -p /run/lock "$2" && '
    'mount --no-canonicalize --bind . "$2" && cd / && : >/run/ready && '
    "while :; do sleep 3600 & wait $!; done"
)
"""Init script of the engine's PID namespace. It sets up the mounts and then reaps orphans.

The daemon's run directory stays visible, so that containers can mount its sockets as on a real
host.
"""


def missing_programs() -> list[str]:
    """Return the programs that an engine needs but that are not installed."""
    missing = [name for name in _PROGRAMS if shutil.which(name) is None]
    # ldd fails for static programs.
    if not BUSYBOX.exists() or _run(["ldd", str(BUSYBOX)], timeout=10).returncode == 0:
        missing.append(f"a static {BUSYBOX}")
    return missing


@functools.cache
def installed_version(program: str = "dockerd") -> str:
    """Return the version of an engine's program, such as ``28.5.2``.

    Raises:
        HostError: the program does not print a version.
    """
    result = _run([program, "--version"], timeout=START_TIMEOUT)
    if match := re.search(r"\d+(\.\d+)+", result.stdout):
        return match[0]
    raise HostError(f"'{program} --version' prints no version: {result.stderr.strip()}")


def require_engine() -> None:
    """Raise HostError if no engine can run on this machine."""
    missing = missing_programs()
    if missing:
        raise HostError(
            f"a Docker engine cannot run here, because {', '.join(missing)} is missing: "
            f"apt-get install {' '.join(PACKAGES)}"
        )


def start_engines(
    lab: Lab,
    hosts: Sequence[str],
    *flags: str,
    folder: Path | None = None,
    program: str = "dockerd",
) -> dict[str, DockerEngine]:
    """Start engines on the given hosts in parallel, and wait until they are ready.

    ``flags`` are for ``dockerd``.
    """
    engines = {
        host: DockerEngine(lab, host, folder and folder / host, program=program) for host in hosts
    }
    try:
        for engine in engines.values():
            engine.launch(*flags)
        with ThreadPoolExecutor() as pool:
            list(pool.map(DockerEngine.await_ready, engines.values()))
    except BaseException:
        destroy_engines(engines.values())
        raise
    return engines


def destroy_engines(engines: Iterable[DockerEngine]) -> None:
    """Destroy several engines in parallel."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(DockerEngine.destroy, engines))


class DockerEngine:
    """A ``dockerd`` on a lab host, which may run alongside our daemon.

    ``folder`` is for its data and its log; :meth:`destroy` removes it.
    """

    def __init__(
        self, lab: Lab, host: str, folder: Path | None = None, *, program: str = "dockerd"
    ) -> None:
        state = lab.state
        self.lab = lab
        self.host = host
        self.folder = folder or state.state_root / host / "engine"
        self.socket = state.engine_socket(host)
        self.log = self.folder / "dockerd.log"
        self._program = program
        self._init: subprocess.Popen[bytes] | None = None
        self._dockerd: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return self.lab.state.require(self.host).address

    @property
    def running(self) -> bool:
        if self._dockerd is None:
            return False
        return self._dockerd.poll() is None or bool(self._successors())

    @property
    def proc(self) -> Path:
        """The ``/proc`` of the engine's PID namespace, in which its process ids are valid."""
        return Path(f"/proc/{self._init_pid()}/root/proc")

    # Start and stop

    def launch(self, *flags: str) -> None:
        """Start the engine without waiting for it.

        Raises:
            HostError: the engine is already running, or its namespaces cannot be created.
        """
        if self.running:
            raise HostError(f"the engine of {self.host} is already running")
        self.folder.mkdir(parents=True, exist_ok=True)
        config = self.folder / "daemon.json"
        settings: dict[str, object] = {"network-diagnostic-port": DIAGNOSTIC_PORT}
        # dockerd rejects a setting that is given both as a flag and in the file.
        if not any(flag.startswith("--insecure-registry") for flag in flags):
            settings["insecure-registries"] = [str(SUBNET)]
        config.write_text(json.dumps(settings))
        dockerd = [
            self._program, "--config-file", str(config),
            "--data-root", str(self.folder / "data"), "--exec-root", "/run/docker",
            "--pidfile", "/run/docker.pid", "-H", f"unix://{self.socket}",
            *_prepare_storage(self._program, self.folder / "data"), *flags,
        ]  # fmt: skip
        self._dockerd = self._spawn(self.within(dockerd))

    def start(self, *flags: str) -> None:
        """Start the engine with :meth:`launch`, and wait for it with :meth:`await_ready`."""
        self.launch(*flags)
        self.await_ready()

    def await_ready(self) -> None:
        """Wait until the engine responds, and load the lab's image if it is missing.

        Raises:
            HostError: the engine has exited. The message includes the end of its log.
            DeadlineError: the engine does not respond in time.
        """

        def answers() -> bool:
            if not self.running:
                log = self.log.read_text()[-2000:]
                raise HostError(f"the engine of {self.host} has exited:\n{log}")
            return self.attempt("version").returncode == 0

        wait_until(
            answers,
            seconds=START_TIMEOUT,
            what=f"the engine of {self.host} is not responding; its log is {self.log}",
        )
        if IMAGE not in self.docker("images", "--format", "{{.Repository}}").split():
            self._load_image()

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Stop the engine with a signal. After SIGKILL, its containers continue to run."""
        if self._dockerd is None:
            return
        self.signal(number)
        self._dockerd.wait(timeout=STOP_TIMEOUT)
        wait_until(
            lambda: not self._successors(), seconds=STOP_TIMEOUT, what="the engine does not stop"
        )
        self._dockerd = None

    def signal(self, number: int) -> None:
        """Send a signal to ``dockerd`` itself, rather than to its ``nsenter`` parent."""
        if self._dockerd is not None:
            for pid in _children(self._dockerd.pid) or self._successors():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend ``dockerd`` while the block runs. Its containers and their traffic continue."""
        parent = self._dockerd
        if parent is None:
            raise HostError(f"the engine of {self.host} is not running")
        self.signal(signal.SIGSTOP)
        # nsenter stops when its child does, and wakes the child when it continues.
        os.waitid(os.P_PID, parent.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        try:
            yield
        finally:
            parent.send_signal(signal.SIGCONT)

    def destroy(self) -> None:
        """Kill the engine and its containers, and remove its files."""
        try:
            if self.running:
                with contextlib.suppress(SwarmError, OSError, subprocess.SubprocessError):
                    containers = self.attempt("ps", "-aq").stdout.split()
                    if containers:
                        self.attempt("rm", "-f", *containers)
                    self.stop()
        finally:
            for process in (self._init, self._dockerd):
                if process is not None:
                    process.kill()
                    process.wait(timeout=STOP_TIMEOUT)
            self._init = self._dockerd = None
            unmount_below(self.folder)
            shutil.rmtree(self.folder, ignore_errors=True)
            self.socket.unlink(missing_ok=True)

    # Use

    def attempt(self, *words: str, timeout: float = 60) -> subprocess.CompletedProcess[str]:
        """Run a docker command against this engine, without raising if it fails."""
        return _run(["docker", "-H", f"unix://{self.socket}", *words], timeout=timeout)

    def docker(self, *words: str, timeout: float = 60) -> str:
        """Run a docker command and return its output.

        Raises:
            HostError: the command failed.
        """
        result = self.attempt(*words, timeout=timeout)
        if result.returncode != 0:
            raise HostError(
                f"'docker {' '.join(words)}' failed on {self.host} with exit code "
                f"{result.returncode}: {result.stderr.strip()}"
            )
        return result.stdout

    def version(self) -> str:
        return self.docker("version", "--format", "{{.Server.Version}}").strip()

    def within(self, argv: Sequence[str]) -> list[str]:
        """Return the arguments that run a command in the engine's mount and PID namespaces."""
        return ["nsenter", "--target", str(self._init_pid()), "--mount", "--pid", *argv]

    def process_directory(self, container: str) -> Path:
        """Return the ``/proc`` directory of a running container's main process."""
        pid = self.docker("inspect", "--format", "{{.State.Pid}}", container).strip()
        return self.proc / pid

    def run_in(
        self, container: str, *argv: str, timeout: float = 60
    ) -> subprocess.CompletedProcess[str]:
        """Run a host program in a container's network namespace, without the container's DNS."""
        pid = self.docker("inspect", "--format", "{{.State.Pid}}", container).strip()
        command, environment = self.lab.argv(
            self.host, self.within(["nsenter", "--target", pid, "--net", *argv])
        )
        return _run(command, timeout=timeout, environment=environment)

    def _successors(self) -> list[int]:
        """Return the PIDs of any ``dockerd`` that ``swarm migrate`` started to replace ours."""
        if self._dockerd is None or self._dockerd.poll() is None:
            return []
        pids = []
        argument = f"\0unix://{self.socket}\0".encode()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_dockerd = (process / "comm").read_text() == "dockerd\n"
                if is_dockerd and argument in (process / "cmdline").read_bytes():
                    pids.append(int(process.name))
        return pids

    def _spawn(self, argv: Sequence[str]) -> subprocess.Popen[bytes]:
        command, environment = self.lab.argv(self.host, argv)
        with self.log.open("ab") as log:
            return subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                cwd="/",
            )

    def _init_pid(self) -> int:
        """Return the PID of the init process of the engine's namespaces, starting it if needed."""
        if self._init is None or self._init.poll() is not None:
            # The engine looks up a registry before each task. An unreachable name server would make
            # that wait for a timeout, so use the host's own address, which refuses queries
            # immediately.
            resolver = self.folder / "resolv.conf"
            resolver.write_text(_resolv_conf(self.lab.state.require(self.host).local_address))
            self._init = self._spawn(
                ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
                 "sh", "-c", _INIT, "sh", str(resolver), str(self.lab.state.run_dir(self.host))]
            )  # fmt: skip
        init = self._init

        def is_ready() -> bool:
            if init.poll() is not None:
                log = self.log.read_text()[-500:]
                raise HostError(f"cannot create namespaces for the engine: {log}")
            return any(Path(f"/proc/{pid}/root/run/ready").exists() for pid in _children(init.pid))

        wait_until(is_ready, seconds=20, what="the engine's namespaces are not ready")
        return _children(init.pid)[0]

    def _load_image(self) -> None:
        subprocess.run(
            ["docker", "-H", f"unix://{self.socket}", "import", "-", IMAGE],
            input=busybox_image("hello from docker"),
            check=True,
            stdout=subprocess.DEVNULL,
            timeout=60,
        )


def _prepare_storage(program: str, data: Path) -> tuple[str, ...]:
    """Prepare an engine's data directory, and return the flags that select its image store.

    From version 28 on, that is containerd's store, the default of Docker 29. Older engines use vfs.
    """
    if int(installed_version(program).partition(".")[0]) < 28:
        return ("--storage-driver", "vfs")
    data.mkdir(exist_ok=True)
    # Inside a container, use tmpfs: overlayfs cannot hold another overlay's writable layer.
    if _run(["stat", "-fc%T", str(data)], timeout=START_TIMEOUT).stdout.strip() == "overlayfs":
        libc.mount_tmpfs(str(data), "mode=710")
    return ("--feature", "containerd-snapshotter=true")


def _resolv_conf(address: str) -> str:
    """Return this machine's resolv.conf, replacing non-loopback name servers with ``address``."""
    try:
        lines = Path("/etc/resolv.conf").read_text(errors="replace").splitlines()
    except OSError:
        lines = []
    kept = [
        line for line in lines if re.match(r"(search|domain|options)\s|nameserver\s+127\.", line)
    ]
    return "\n".join([*kept, f"nameserver {address}", ""])


def _run(
    command: Sequence[str], *, timeout: float, environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        env=environment,
        capture_output=True,
        text=True,
        timeout=timeout,
        check=False,
        stdin=subprocess.DEVNULL,
    )


def _children(pid: int) -> list[int]:
    """Return the PIDs of a single-threaded process's children."""
    try:
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    except OSError:
        return []
