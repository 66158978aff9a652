"""Async driver for the ESP handshakes of :mod:`agent.dataplane.plan.esp_link`."""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan.esp_handshake import Announcement
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.worker import Worker
from agent.keeper.kept_socket import KeptSocket
from agent.lifecycle.supervision import RetryLoop

RETRY: Final = 1.0
"""Seconds before a failed round of the key exchange is retried."""
MAX_WAITING: Final = 1 << 14
"""Maximum number of queued announcements. The oldest are dropped, and their senders retry."""
MAX_BATCH: Final = 64
"""Maximum number of announcements handled in one call to the worker thread."""


class KeyExchange:
    """Relays handshake messages for the worker thread, and hands the ESP socket to the keeper.

    Attributes:
        send: sends announcements through a channel that is authenticated but may lose them.
    """

    def __init__(
        self, settings: DataplaneSettings, worker: Worker, kept: KeptSocket | None
    ) -> None:
        self._settings = settings
        self._worker = worker
        self._kept = kept
        self._socket: socket.socket | None = None
        self._waiting: deque[Announcement] = deque(maxlen=MAX_WAITING)
        self.send: Callable[[list[Announcement]], None] = lambda _: None
        self._rounds = RetryLoop("key exchange", "ipsec.exchange.failed", RETRY)

    @property
    def error(self) -> str:
        """The reason why the latest round of the key exchange failed, or an empty string."""
        return self._rounds.error

    async def start(self) -> None:
        """Connect to the worker, and offer it the previous daemon's ESP socket."""
        loop = asyncio.get_running_loop()
        if self._kept is not None and self._kept.socket is not None:
            self._socket = self._kept.socket.dup()

        def connect(node: Reconciler) -> None:
            node.encryption.namespace.socket = self._socket
            node.encryption.wake = lambda: loop.call_soon_threadsafe(self._rounds.set)

        await self._worker.call(connect)

    async def run(self) -> None:
        await self._rounds.run(self._round)

    def receive(self, announcement: Announcement) -> None:
        self._waiting.append(announcement)
        self._rounds.set()

    async def follow_socket(self) -> None:
        """Hand the worker's current ESP socket to the keeper, and close the previous one."""
        current = await self._worker.call(lambda node: node.encryption.namespace.socket)
        if current is not self._socket:
            self.close()
            self._socket = current
            if self._kept is not None:
                self._kept.keep(current)

    def close(self) -> None:
        """Close the ESP socket. The keeper process's copy stays open."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    async def _round(self) -> float | None:
        await self.follow_socket()
        received = [self._waiting.popleft() for _ in range(min(len(self._waiting), MAX_BATCH))]
        outgoing: list[Announcement] = []

        def exchange(node: Reconciler) -> float:
            outgoing.extend(node.encryption.exchange(received, time.monotonic()))
            return node.encryption.due

        try:
            due = await self._worker.call(exchange)
        finally:
            if outgoing:  # a failure with one peer must not hold up the others
                self.send(outgoing)
        if self._waiting:
            return 0.0
        return None if due == math.inf else max(0.0, due - time.monotonic())
