"""Reads a command's output from the engine before the engine discards it.

Two seconds after a command has ended, Docker drops the output that does not fit into its own
buffer, and reports the exit code as usual (moby, ``daemon/monitor.go``). So a slow client may hold
the output back only while the command is known to run. After that, the rest is read into memory.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from swarm.docker.upgrade import READ_SIZE, RawStream
from swarm.errors import SwarmError

ENGINE_GRACE: Final = 2.0
"""How long Docker keeps a command's unread output after it has exited, in seconds."""

ENGINE_BACKLOG: Final = 512 * 1024
"""A command's output is considered truncated once this many bytes have arrived late.

Docker drops output only if its 1 MB buffer is full, so at least this much arrives after a loss.
"""

MAX_BUFFERED: Final = 8 << 20
"""Maximum number of output bytes buffered for a slow client.

This is more than the engine and the kernel can hold for one command.
"""

CHECK_INTERVAL: Final = 0.2
CHECK_VALIDITY: Final = 0.5
"""How long a command is assumed to be still running after a check, in seconds.

Docker may not answer the next check until it has already dropped output.
"""


class OutputBuffer:
    """Buffers the output of one command. :meth:`fill` must run concurrently with the reader."""

    def __init__(self, stream: RawStream, has_ended: Callable[[], Awaitable[bool]]) -> None:
        self._stream = stream
        self._has_ended = has_ended
        self._now = asyncio.get_running_loop().time
        self._data = bytearray()
        self._is_closed = False
        self._has_data = asyncio.Event()
        self._has_room = asyncio.Event()
        self._reading_since: float | None = None
        self._safe_at = self._now()
        """The last time at which the command was running or the engine had no pending output."""
        self._late_bytes = 0
        """Number of bytes received after the engine may have dropped output."""

    async def read(self) -> bytes:
        """Return the next chunk of output, or an empty bytes object at the end."""
        while not self._data and not self._is_closed:
            self._has_data.clear()
            await self._has_data.wait()
        data = bytes(self._data[:READ_SIZE])
        del self._data[:READ_SIZE]
        self._has_room.set()
        return data

    async def fill(self) -> bool:
        """Read the stream to its end. Return False if the engine may have dropped some output."""
        checking = asyncio.create_task(self._check())
        try:
            while data := await self._receive():
                if self._now() > self._safe_at + ENGINE_GRACE:
                    self._late_bytes += len(data)
                self._data += data
                self._has_data.set()
        finally:
            self._is_closed = True
            self._has_data.set()
            checking.cancel()
            await asyncio.wait([checking])
        return self._late_bytes < ENGINE_BACKLOG

    async def _receive(self) -> bytes:
        self._reading_since = None
        while len(self._data) >= READ_SIZE:
            valid_for = self._safe_at + CHECK_VALIDITY - self._now()
            if valid_for <= 0 and len(self._data) < MAX_BUFFERED:
                break
            self._has_room.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(valid_for if valid_for > 0 else None):
                    await self._has_room.wait()
        self._reading_since = self._now()
        return await self._stream.read()

    async def _check(self) -> None:
        while True:
            began = self._now()
            await asyncio.sleep(CHECK_INTERVAL)
            if self._reading_since is not None and self._reading_since <= began:
                self._safe_at = began  # no need to poll the engine for a silent command
                continue
            asked = self._now()
            with contextlib.suppress(SwarmError):  # without an answer, the last check expires
                if await self._has_ended():
                    return
                self._safe_at = asked
                self._late_bytes = 0
