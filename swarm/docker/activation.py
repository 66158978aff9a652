"""Keeps background work from starting a Docker that the operator has stopped.

``systemctl stop docker`` leaves ``docker.socket`` listening, and any connection starts the engine
again, even one that is made while it is still shutting down. So :mod:`swarm.docker.sockets`
calls :func:`admit` before every connection to the engine.

That is cheap while dockerd holds its listener, which it closes first when it shuts down. Otherwise
systemd is asked. Podman's service ends whenever it is idle, and is always started on demand.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import re
import threading
import time
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from datetime import UTC, datetime
from enum import Enum
from functools import lru_cache
from pathlib import Path
from typing import Final

from swarm.errors import HostError
from swarm.linux import systemd
from swarm.util.disk import on_disk

POLL_SECONDS: Final = 0.2
"""Interval at which systemd is asked whether Docker has finished starting or stopping."""

RETRY_SECONDS: Final = 10.0
"""Pause before systemd is asked again whose socket this is, if it has not answered."""

_LISTENING: Final = "00010000"
"""The flags of a listener in ``/proc/net/unix``."""

_BECAME_INACTIVE: Final = "InactiveEnterTimestampMonotonic"
_BEGAN_TO_STOP: Final = "ActiveExitTimestampMonotonic"
_EXITED: Final = "ExecMainExitTimestampMonotonic"

_is_users_command = ContextVar("is_users_command", default=False)


class Access(Enum):
    """Whether background work may connect to the engine, or the reason why not."""

    ALLOWED = ""
    STARTING = "Docker is starting"
    STOPPING = "Docker is stopping"
    STOPPED = "Docker has been stopped"
    UNKNOWN = "systemd does not say whether Docker has been stopped"


@contextlib.contextmanager
def users_command(*, enabled: bool = True) -> Iterator[None]:
    """Let the enclosed code start a stopped engine, as a ``docker`` command would."""
    token = _is_users_command.set(enabled)
    try:
        yield
    finally:
        _is_users_command.reset(token)


async def admit(path: Path) -> None:
    """Wait until a connection to an engine is in order. Raise OSError if it is to stay stopped."""
    while not (gate := gate_of(path)).is_open():
        if not must_wait(await on_disk(gate.ask)):
            return
        await asyncio.sleep(POLL_SECONDS)


def admit_blocking(path: Path, timeout: float) -> None:
    """Do the same as :func:`admit` outside an event loop, for up to ``timeout`` seconds."""
    deadline = time.monotonic() + timeout
    while must_wait(gate_of(path).ask()):
        if time.monotonic() > deadline:
            raise TimeoutError("Docker is still starting or stopping")
        time.sleep(POLL_SECONDS)


def must_wait(access: Access) -> bool:
    """Return whether a connection has to wait. Raise OSError if it is refused."""
    if _is_users_command.get():
        # The client may be a container, such as a proxy. Its request then ends with it.
        return access is Access.STOPPING
    if access not in {Access.ALLOWED, Access.STARTING}:
        raise ConnectionRefusedError(errno.ECONNREFUSED, access.value)
    # A queued connection would undo a stop that interrupts the start.
    return access is Access.STARTING


async def is_starting(path: Path) -> bool:
    """Return whether systemd is starting an engine, or will for a connection that waits."""
    access = await on_disk(gate_of(path).ask)
    return access is Access.STARTING or (access is Access.STOPPING and _is_users_command.get())


def access_to(service: Mapping[str, str]) -> Access:
    """Judge Docker's service by its properties."""
    match service["ActiveState"]:
        case "activating":
            # dockerd has reported that it is ready before systemd runs ExecStartPost.
            is_ready = service["SubState"] == "start-post" and service["MainPID"] != "0"
            return Access.ALLOWED if is_ready else Access.STARTING
        case "deactivating":
            return Access.STOPPING
        case "inactive":
            has_run = int(service[_BECAME_INACTIVE]) > 0
            return Access.STOPPED if has_run else Access.ALLOWED
        case "failed":  # This is also the state after a stop in which dockerd had to be killed.
            has_crashed = int(service[_EXITED]) <= int(service[_BEGAN_TO_STOP])
            return Access.ALLOWED if has_crashed else Access.STOPPED
    return Access.ALLOWED


class Gate:
    """Decides on the connections to one socket file.

    Attributes:
        service: the unit of the Docker that a connection would start, if there is one.
        root: the last result of :func:`swarm.docker.sockets.root_of`.
    """

    def __init__(self, path: Path, status: tuple[int, float]) -> None:
        self.service = ""
        self.root: Path | None = None
        self._path = path
        _inode, self._created_at = status
        self._address = ""  # The path to which systemd has bound the socket.
        self._search_at = -math.inf
        self._listeners: Mapping[Path, Path] = {}
        self._lock = threading.Lock()
        self._asked_at = -math.inf
        self._access = Access.ALLOWED

    def is_open(self) -> bool:
        """Return whether a connection is known to be harmless, without asking systemd."""
        if not self.service:
            return time.monotonic() < self._search_at
        listeners = self._listeners.items()
        try:
            return bool(listeners) and all(link.readlink() == name for link, name in listeners)
        except OSError:
            return False

    def ask(self) -> Access:
        """Return the current access, asking systemd if necessary. This blocks."""
        called_at = time.monotonic()
        with self._lock:
            if not self.service and not self.is_open():
                self._find_service()
            if self.is_open():
                return Access.ALLOWED
            if self._asked_at < called_at:  # Callers that have waited together share one answer.
                self._read_service()
            return Access.ALLOWED if self.is_open() else self._access

    def _find_service(self) -> None:
        try:
            for unit in systemd.show("*.socket", "Listen", "Triggers", "ActiveEnterTimestamp"):
                address = self._address_in(unit)
                if address and _is_docker(unit["Triggers"]):
                    self._address = address
                    self.service = unit["Triggers"]
                    return
        except HostError:
            if Path("/run/systemd/system").is_dir():
                self._search_at = time.monotonic() + RETRY_SECONDS
                return
        self._search_at = math.inf

    def _address_in(self, unit: Mapping[str, str]) -> str:
        """Return the address under which a socket unit has created this file, or ""."""
        with contextlib.suppress(ValueError):
            began = datetime.strptime(unit["ActiveEnterTimestamp"], "%a %Y-%m-%d %H:%M:%S UTC")  # noqa: DTZ007
            if int(self._created_at) > began.replace(tzinfo=UTC).timestamp():
                return ""  # A dockerd that was started by hand replaces the file.
        for address in map(Path, re.findall(r"(?m)^(/.+) \(Stream\)$", unit["Listen"])):
            if self._path.resolve() in {address.resolve(), moved_socket(address).resolve()}:
                return str(address)
        return ""

    def _read_service(self) -> None:
        self._asked_at = time.monotonic()
        times = (_BECAME_INACTIVE, _BEGAN_TO_STOP, _EXITED)
        try:
            (service,) = systemd.show(self.service, "ActiveState", "SubState", "MainPID", *times)
        except HostError:
            self._access = Access.UNKNOWN
            return
        self._access = access_to(service)
        if self._access is not Access.STARTING:
            self._listeners = _listeners(Path("/proc", service["MainPID"]), self._address)


def moved_socket(usual: Path) -> Path:
    """Return the name that an engine's socket has while our API occupies its usual one."""
    return usual.with_stem(f"{usual.stem}-engine")


_gate_of_file = lru_cache(maxsize=8)(Gate)


def gate_of(path: Path) -> Gate:
    """Return the gate of the socket file that is now at a path."""
    status = path.stat()
    return _gate_of_file(path, (status.st_ino, status.st_mtime))


def _is_docker(service: str) -> bool:
    if service in {"", "docker.service"}:
        return bool(service)
    return "dockerd" in systemd.show(service, "ExecStart")[0]["ExecStart"]


def _listeners(proc: Path, address: str) -> dict[Path, Path]:
    """Return the links in a process's ``fd`` directory that listen on a path, and their targets."""
    names = set()
    links = {}
    with contextlib.suppress(OSError):  # The process has ended, or is not visible from here.
        for line in (proc / "net/unix").read_text(errors="replace").splitlines():
            if line.endswith(f" {address}") and line.split()[3:4] == [_LISTENING]:
                names.add(Path(f"socket:[{line.split()[6]}]"))
        for link in (proc / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if (name := link.readlink()) in names:
                    links[link] = name
    return links
