"""Restarts ``dockerd`` without stopping its containers.

Leaving a swarm removes the node's tasks, and so does a clean stop. After SIGKILL they go on, and a ``dockerd`` with
``live-restore`` and without the swarm's files takes them back as ordinary containers.

Source: moby ``daemon/cluster/swarm.go`` and ``daemon/daemon.go``.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import struct
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from swarm.errors import HostError
from swarm.files import replace_file
from swarmctl.migrate.docker import CALL_TIMEOUT, Docker

LIVE_RESTORE: Final = "live-restore"
DEFAULT_CONFIG: Final = "/etc/docker/daemon.json"

_CREDENTIALS: Final = struct.Struct("3i")
_NAMESPACES: Final = {"mnt": "mount", "pid": "pid", "net": "net", "uts": "uts", "ipc": "ipc"}
_SUPERVISORS: Final = frozenset({"runsv", "s6-supervise", "supervisord", "supervise-daemo"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Docker's configuration file; ``original`` is its content, or None if there was none."""

    path: str
    original: str | None

    def set_live_restore(self, *, value: bool) -> None:
        settings = {**_settings(_read(self.path)), LIVE_RESTORE: value}
        self._write(json.dumps(settings, indent=2) + "\n")

    def put_back(self) -> None:
        """Restore the file, unless somebody has changed other settings in it since."""
        ignored = {LIVE_RESTORE: False}
        if _settings(_read(self.path)) | ignored != _settings(self.original) | ignored:
            return
        if self.original is None:
            Path(self.path).unlink(missing_ok=True)
        else:
            self._write(self.original)

    def _write(self, text: str) -> None:
        path = Path(self.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        mode = path.stat().st_mode & 0o777 if path.exists() else 0o644
        replace_file(path, text.encode(), durable=True, mode=mode)


class Dockerd:
    """The process that serves an engine's socket now. Its methods raise HostError.

    Attributes:
        root: its root directory, as this process sees it.
        unit: the systemd unit whose main process it is; empty if there is none.
    """

    def __init__(self, docker: Docker) -> None:
        with _errors(f"find the process behind {docker.path}"):
            self.pid = _answering_process(docker.path)
            self._proc = Path(f"/proc/{self.pid}")
            self._argv = _strings(self._proc / "cmdline")
            self._program = (self._proc / "exe").readlink()
            groups = (self._proc / "cgroup").read_text().split()
        self.root = self._proc / "root"
        units = {each.rpartition("/")[2] for each in groups if each.endswith(".service")}
        self.unit = next((each for each in units if _show(each, "MainPID") == str(self.pid)), "")

    def config(self) -> Config:
        path = os.path.realpath(self._proc / "cwd" / (self._flag("config-file") or DEFAULT_CONFIG))
        return Config(path=path, original=_read(path))

    def netns_dir(self) -> str:
        """Return where it keeps network namespaces, below :attr:`root`."""
        chosen = self._flag("exec-root") or _settings(self.config().original).get("exec-root")
        # Below another root, /var/run would lead back to ours.
        return f"{chosen or '/run/docker'}/netns".replace("/var/run/", "/run/", 1)

    def obstacles(self) -> Iterator[str]:
        """Say why it cannot be restarted safely, if so."""
        if self._program.name.endswith(" (deleted)"):
            yield "Docker has been upgraded since it started"
        elif not self._program.name.startswith("dockerd"):
            yield f"{self._program} answers on Docker's socket, not dockerd"
        elif self._program.is_relative_to("/snap"):
            yield "Docker is a snap"
        if self.unit and _show(self.unit, "KillMode") not in {"process", "none"}:
            yield f"{self.unit} does not have KillMode=process"
        if not self.unit and (parent := self._parent()) in _SUPERVISORS:
            yield f"Docker is run by {parent}, not by systemd"
        if any(each.startswith(f"--{LIVE_RESTORE}") for each in self._argv):
            yield f"Docker's command line sets --{LIVE_RESTORE}"
        try:
            config = self.config()
            _settings(config.original)
        except HostError as error:
            yield str(error)
            return
        directory = next(each for each in Path(config.path).parents if each.exists())
        if not os.access(directory, os.W_OK) or is_mount_point(Path(config.path)):
            yield f"{config.path} cannot be replaced"

    def dependents(self) -> list[str]:
        """Return the active units that systemd may restart together with it."""
        if not self.unit:
            return []
        names = _show(self.unit, "RequiredBy,BoundBy,ConsistsOf").split()
        services = {each for each in names if each.endswith(".service")}
        return sorted(each for each in services if _show(each, "ActiveState") == "active")

    def reload(self) -> None:
        with _errors("reload Docker's configuration"):
            os.kill(self.pid, signal.SIGHUP)

    def restart(self, wait: Callable[[Callable[[], str]], None]) -> None:
        """Kill it and begin to start it again; ``wait`` is :meth:`Host.wait`."""
        with _errors("restart Docker"), contextlib.ExitStack() as stack:
            start = self._systemd_start if self.unit else self._own_start(stack)
            os.kill(self.pid, signal.SIGKILL)
            wait(lambda: "Docker to end" if self._proc.exists() else "")
            start()

    def _systemd_start(self) -> None:
        command = [
            "systemctl",
            "restart",
            "--no-block",
            "--job-mode=ignore-dependencies",
            self.unit,
        ]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise HostError(f"cannot start {self.unit}: {result.stderr.strip()}")

    def _own_start(self, stack: contextlib.ExitStack) -> Callable[[], None]:
        """Return a function that starts it with the same arguments, environment, namespaces and log file."""
        command, descriptors = ["nsenter"], []
        directory = (self._proc / "cwd").readlink()
        for kind, option in _NAMESPACES.items():
            if not (self._proc / "ns" / kind).samefile(f"/proc/self/ns/{kind}"):
                descriptors.append(os.open(self._proc / "ns" / kind, os.O_RDONLY))
                stack.callback(os.close, descriptors[-1])
                command.append(f"--{option}=/proc/self/fd/{descriptors[-1]}")
        pairs = (each.partition("=") for each in _strings(self._proc / "environ"))
        environment = {name: value for name, _, value in pairs}
        log = self._proc / "fd/2"
        output = stack.enter_context((log if log.is_file() else Path(os.devnull)).open("ab"))

        def start() -> None:
            subprocess.run(
                ["setsid", "--fork", *command, str(self._program), *self._argv[1:]],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=descriptors,
                check=False,
            )

        return start

    def _flag(self, name: str) -> str:
        for word, following in zip(self._argv, [*self._argv[1:], ""], strict=True):
            key, has_value, value = word.partition("=")
            if key == f"--{name}":
                return value if has_value else following
        return ""

    def _parent(self) -> str:
        with contextlib.suppress(OSError):
            pid = (self._proc / "stat").read_text().rpartition(")")[2].split()[1]
            return Path(f"/proc/{pid}/comm").read_text().strip()
        return ""


def is_mount_point(path: Path) -> bool:
    """Unlike :func:`os.path.ismount`, this also finds a bind mount within one file system."""
    escaped = str(path.parent.resolve() / path.name).replace(" ", r"\040")
    lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    return any(line.split()[4] == escaped for line in lines)


def _answering_process(path: Path) -> int:
    """Return who answers on a socket. Its owner may be another process, such as systemd."""
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(CALL_TIMEOUT)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        client.connect(str(path))
        client.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
        _, messages, _, _ = client.recvmsg(1024, socket.CMSG_SPACE(_CREDENTIALS.size))
    pid: int = _CREDENTIALS.unpack(messages[0][2])[0] if messages else 0
    if pid <= 1:
        raise HostError(f"the process behind {path} is not visible from here")
    return pid


def _show(unit: str, properties: str) -> str:
    command = ["systemctl", "show", "--value", f"--property={properties}", "--", unit]
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except FileNotFoundError:
        return ""


def _strings(path: Path) -> list[str]:
    return [os.fsdecode(each) for each in path.read_bytes().split(b"\0")[:-1]]


def _read(path: str) -> str | None:
    with _errors(f"read {path}"), contextlib.suppress(FileNotFoundError):
        return Path(path).read_bytes().decode(errors="surrogateescape")
    return None


def _settings(text: str | None) -> dict[str, Any]:
    with contextlib.suppress(ValueError):
        settings = json.loads((text or "").lstrip("\ufeff").strip().encode() or b"{}")
        if isinstance(settings, dict):
            return settings
    raise HostError("Docker's configuration file is not a JSON object, so Docker would not start")


@contextlib.contextmanager
def _errors(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise HostError(f"cannot {action}: {error.strerror or error}") from error
