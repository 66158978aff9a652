"""The keeper process's main loop, which serves the daemon's sockets while it is down."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from agent.keeper import protocol
from agent.keeper.protocol import Held
from agent.lifecycle.api_process import ApiProcess
from agent.lifecycle.crashes import read_crashes
from agent.lifecycle.processes import readable
from agent.lifecycle.supervision import first_of
from agent.watched import Watched
from swarm.errors import HostError
from swarm.linux import libc

GRACE_SECONDS: Final = 10.0
"""Seconds that Docker API clients wait for a restarting daemon before the keeper serves them."""
POLL_SECONDS: Final = 1.0

StandIn: TypeAlias = Callable[[Held], Awaitable[None]]
"""A coroutine function that serves sockets while the daemon is down.

The sockets are closed when it returns.
"""


log = structlog.get_logger(component="keeper")


class Standby:
    """Holds sockets until the next daemon has them, or none is needed any more."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / protocol.CONTROL_SOCKET
        self._successor: Watched[socket.socket | None] = Watched(None)

    async def run(
        self, entries: list[Held], control: socket.socket, stand_ins: Mapping[str, StandIn]
    ) -> None:
        """Serve the sockets until the next daemon takes over or none is needed any more.

        Sockets whose kind has no handler in ``stand_ins`` are only kept open.
        """

        async def serve(held: Held) -> None:
            with contextlib.closing(held):
                try:
                    if held.kind in stand_ins:
                        return await stand_ins[held.kind](held)
                except Exception:  # The next daemon still needs the sockets.
                    log.exception("keeper.duty.failed", kind=held.kind, key=held.key)
                return await asyncio.Future[None]()

        async with asyncio.TaskGroup() as group:
            tasks = {group.create_task(serve(held)): held for held in entries}
            inode = self._inode()
            while tasks:
                successor = self._successor.value
                if successor is None and self._inode() != inode:
                    break  # A daemon that has replaced the control socket has its own keeper.
                is_ready = await readable((successor or control).fileno(), within=POLL_SECONDS)
                for task, held in tuple(tasks.items()):
                    if task.done() or not (held.is_open and held.is_needed):
                        task.cancel()  # a socket keeps its namespace alive
                        del tasks[task]
                if is_ready and successor is None:
                    self._pass_sockets(control.accept()[0], tasks.values())
                elif is_ready and successor is not None:
                    with successor, contextlib.suppress(OSError):
                        if successor.recv(1):
                            break
                    self._successor.set(None)
            for task in tasks:
                task.cancel()

    def _inode(self) -> int | None:
        with contextlib.suppress(OSError):
            return self._path.stat().st_ino
        return None

    def _pass_sockets(self, successor: socket.socket, entries: Collection[Held]) -> None:
        self._successor.set(successor)
        successor.settimeout(protocol.TIMEOUT)
        with contextlib.suppress(OSError):  # If the successor has died, the next read detects it.
            protocol.send(successor, entries)
            for held in entries:
                if held.kind == protocol.PORT:  # the successor decides when a port is free
                    held.close()
            successor.shutdown(socket.SHUT_WR)

    async def serve_api(self, held: Held, daemon: int) -> None:
        """Serve the Docker API if no daemon starts in time, so that the engine stays usable.

        The API process outlives this keeper and any daemon that fails to start.
        """
        with contextlib.suppress(OSError):
            await readable(libc.pidfd_open(daemon))  # it may still be shutting down
        if not read_crashes(self._path.parent).is_repeated:
            await asyncio.sleep(GRACE_SECONDS)
        while True:
            await self.without_successor(lambda: _run_api(held))

    async def without_successor(self, duty: Callable[[], Awaitable[None]]) -> None:
        """Run a duty once no daemon is taking over, and cancel it when one does. Then pause."""
        await self._successor.until(lambda: self._successor.value is None)
        await first_of(self._successor.until(lambda: self._successor.value), duty())
        await asyncio.sleep(POLL_SECONDS)


async def _run_api(held: Held) -> None:
    listener = held.sockets[0].fileno()
    await readable(listener)
    try:
        await ApiProcess(Path(held.path).parent).run_detached(held.settings[0], listener)
    except HostError as error:
        log.warning("keeper.api.failed", reason=str(error))
