"""Watches and stops a container's first process without the help of its engine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from pathlib import Path
from typing import Final

from agent.linux.descriptors import lifted_if_plenty
from swarm.linux import libc
from swarm.timing import KILL_TIMEOUT

POLL: Final = 0.1
NULL_SIGNAL: Final = "0"
"""A stop signal that the process does not receive."""

CONTAINER_ID: Final = re.compile(r"[0-9a-f]{64}")


class InitProcess:
    """The first process of a container. When it exits, the kernel kills all the others.

    ``directory`` is a descriptor of its directory in /proc. Unlike a PID, that never refers to
    another process later.
    """

    def __init__(self, directory: int) -> None:
        self._directory = directory

    @classmethod
    def open(cls, path: Path, container_id: str) -> InitProcess | None:
        """Return the process at a path in /proc, or None if it is not in the container's cgroup."""
        try:
            process = cls(os.open(path, os.O_RDONLY | os.O_DIRECTORY))
        except OSError:
            return None
        with contextlib.suppress(OSError):
            if container_id in process._read("cgroup"):
                return process
        process.close()
        return None

    @classmethod
    def find(cls, container_id: str) -> InitProcess | None:
        """Find a container's init process by scanning /proc. This call blocks."""
        if not CONTAINER_ID.fullmatch(container_id):
            return None  # a shorter string could match another container
        candidates = []
        for path in Path("/proc").iterdir():
            process = cls.open(path, container_id) if path.name.isdigit() else None
            if process is None:
                continue
            with contextlib.closing(process), contextlib.suppress(OSError):
                pids = process.status()["NSpid"]
                if len(pids) > 1 and pids[-1] == "1":
                    candidates.append((len(pids), path))
        if not candidates:
            return None
        _, outermost = min(candidates)  # the container may run containers of its own
        return cls.open(outermost, container_id)

    @classmethod
    def is_gone(cls, path: Path, container_id: str) -> bool:
        """Return whether the process that Docker expects at a path in /proc has ended. This blocks.

        A missing process proves nothing to a daemon that cannot see Docker's processes at all.
        """
        if path.exists():
            return False
        if process := cls.find(container_id):
            process.close()
            return False
        return any(map(_is_dockerd, path.parent.glob("[0-9]*")))

    def close(self) -> None:
        os.close(self._directory)

    def has_ended(self) -> bool:
        """Return whether the process has exited, even if its parent has not reaped it."""
        with contextlib.suppress(OSError):  # A quick test: only a live process has namespaces.
            os.readlink("ns/net", dir_fd=self._directory)
            return False
        try:
            status = self.status()
        except OSError as error:
            return isinstance(error, ProcessLookupError | FileNotFoundError)
        return status["State"][0] in {"Z", "X"} and int(status["Threads"][0]) <= 1

    def open_pidfd(self) -> int | None:
        """Return a new descriptor that becomes readable when the process exits, if possible.

        That needs a PID, which is of no use if the engine has a PID namespace of its own.
        """
        try:
            pid = int(self.status()["Pid"][0])
            pidfd = libc.pidfd_open(pid)
        except OSError:
            return None
        try:
            with contextlib.suppress(OSError):
                if os.path.samestat(Path(f"/proc/{pid}").stat(), os.fstat(self._directory)):
                    return lifted_if_plenty(pidfd)
            return None
        finally:
            os.close(pidfd)

    def send_signal(self, number: int) -> None:
        """Send a signal if possible. Only :meth:`has_ended` shows whether it has worked."""
        with contextlib.suppress(OSError):
            libc.pidfd_send_signal(self._directory, number)

    async def stop(self, stop_signal: str, grace: float) -> bool:
        """Signal the process, kill it after ``grace`` seconds, and return whether it has ended."""
        loop = asyncio.get_running_loop()
        steps = (signal_number(stop_signal), grace), (signal.SIGKILL, KILL_TIMEOUT)
        for number, seconds in steps:
            self.send_signal(number)
            deadline = loop.time() + seconds
            while loop.time() < deadline:
                if self.has_ended():
                    return True
                await asyncio.sleep(POLL)
        return self.has_ended()

    def status(self) -> dict[str, list[str]]:
        """Return the fields of /proc/PID/status. Raise OSError if the process is gone."""
        fields = {}
        for line in self._read("status").split("\n"):
            name, _, value = line.partition(":")
            fields[name] = value.split()
        return fields

    def _read(self, name: str) -> str:
        descriptor = os.open(name, os.O_RDONLY, dir_fd=self._directory)
        with os.fdopen(descriptor, "rb") as file:
            return file.read().decode(errors="replace")


def _is_dockerd(process: Path) -> bool:
    with contextlib.suppress(OSError):
        return (process / "comm").read_bytes() == b"dockerd\n"
    return False


def signal_number(name: str) -> int:
    """Parse a stop signal such as ``INT``, ``SIGRTMIN+3`` or ``9``. The default is SIGTERM."""
    if name.isdecimal():
        return int(name)
    match = re.fullmatch(r"(?:SIG)?(\w+)([+-]\d+)?", name.upper())
    if match is None or f"SIG{match[1]}" not in signal.Signals.__members__:
        return signal.SIGTERM
    return signal.Signals[f"SIG{match[1]}"] + int(match[2] or 0)
