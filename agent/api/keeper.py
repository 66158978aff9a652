"""Keeps a listening unix socket open from one daemon to the next.

A container that mounts a socket holds on to its inode, and no new socket can be bound to that. So a *keeper* process
shares the listener. While the daemon runs, it is only a shell that waits for EOF on a pipe; then it becomes
:mod:`agent.api.standby`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import structlog

from agent import processes
from agent.processes import start_keeper
from swarm.errors import HostError
from swarm.linux import libc
from swarm.net.sockets import listen_unix

CONTROL_SOCKET: Final = "keeper.sock"
HANDOVER_SECONDS: Final = 10.0
RESTART_PAUSE: Final = 1.0

log = structlog.get_logger(component="api")


@contextlib.contextmanager
def take_over(path: Path) -> Iterator[socket.socket | None]:
    """Provide the listener at ``path`` that the keeper of an earlier daemon holds, or None.

    Start a new keeper inside the block: the old one ends if the block succeeds.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(HANDOVER_SECONDS)
        try:
            connection.connect(str(path.with_name(CONTROL_SOCKET)))
            descriptors = socket.recv_fds(connection, 1, 1)[1]
        except OSError:
            descriptors = []
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        yield socket.socket(fileno=descriptors[0]) if descriptors else None
        with contextlib.suppress(OSError):
            connection.send(b"1")


class Keeper:
    """The keeper of ``listener``, which is bound to ``path``. ``command`` serves it while no daemon runs.

    Raises:
        HostError: the keeper cannot be started.
    """

    def __init__(self, listener: socket.socket, path: Path, command: Sequence[str]) -> None:
        self._listener = listener
        self._path = path
        self._inode = path.stat().st_ino
        self._command = command
        self._process = self._start()

    async def run(self) -> None:
        """Replace the keeper whenever it is killed, until cancelled."""
        while True:
            descriptor = libc.pidfd_open(self._process.pid)
            try:
                await processes.readable(descriptor)
            finally:
                os.close(descriptor)
            log.warning("keeper.ended", code=self._process.wait())
            self.leave()
            await asyncio.sleep(RESTART_PAUSE)
            try:
                self._process = self._start()
            except HostError as error:
                log.warning("keeper.unavailable", reason=str(error))
                return

    def leave(self) -> None:
        """Leave the socket to the keeper."""
        if self._process.stdin is not None:
            self._process.stdin.close()

    def stop(self) -> None:
        """End the keeper."""
        self._process.kill()
        self._process.wait()
        self.leave()
        self._path.with_name(CONTROL_SOCKET).unlink(missing_ok=True)

    def _start(self) -> subprocess.Popen[bytes]:
        # Under another name first, so that the old keeper stays reachable until the new one runs.
        staged = self._path.with_name("keeper.new")
        before = os.umask(0o177)  # whoever connects gets the listener
        try:
            control = listen_unix(staged)
        finally:
            os.umask(before)
        with control:
            descriptors = (self._listener.fileno(), control.fileno())
            standby = [
                *(sys.executable, "-I", "-S", str(Path(__file__).with_name("standby.py"))),
                *map(str, (*descriptors, self._path, self._inode)),
                *self._command,
            ]
            try:
                process = start_keeper(standby, descriptors)
                staged.replace(self._path.with_name(CONTROL_SOCKET))
            except OSError as error:
                raise HostError(f"cannot start the keeper of {self._path}: {error}") from error
        return process
