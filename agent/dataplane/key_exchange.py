"""Gives the links of :mod:`agent.dataplane.plan.esp_link` a socket and a clock."""

from __future__ import annotations

import asyncio
import ipaddress
import math
import socket
import time
from typing import Final

from agent.dataplane.drivers import esp_socket
from agent.dataplane.kernel.path_probe import send_vxlan
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.worker import Worker
from agent.keeper.kept_socket import KeptSocket
from agent.supervision import RetryLoop

RETRY: Final = 1.0


class KeyExchange:
    """Sends and receives the messages, and has the keeper hold the socket while it is needed.

    The worker opens the socket. Only the event loop closes it, because it may be watching it.
    """

    def __init__(
        self, settings: DataplaneSettings, worker: Worker, kept: KeptSocket | None
    ) -> None:
        self._settings, self._worker, self._kept = settings, worker, kept
        self._socket: socket.socket | None = None
        self._rounds = RetryLoop("key exchange", "ipsec.exchange.failed", RETRY)

    async def start(self) -> None:
        """Give the worker the previous daemon's socket, if the address is still the same."""
        loop = asyncio.get_running_loop()
        if self._kept is not None and (inherited := self._kept.socket) is not None:
            address = ipaddress.ip_address(inherited.getsockname()[0])
            if self._settings.esp_in_udp and address == self._settings.source:
                self._socket = inherited.dup()
            else:
                self._kept.keep(None)

        def connect(node: Reconciler) -> None:
            node.encryption.socket = self._socket
            node.encryption.wake = lambda: loop.call_soon_threadsafe(self._rounds.set)

        await self._worker.call(connect)

    async def run(self) -> None:
        await self._rounds.run(self._round)

    async def follow_socket(self) -> None:
        """Hold the socket that the worker uses now."""
        current = await self._worker.call(lambda node: node.encryption.socket)
        if current is not self._socket:
            self.close()
            self._socket = current
            if self._kept is not None:
                self._kept.keep(current)

    def close(self) -> None:
        """Close the socket, except for the keeper's copy."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    async def _round(self) -> float | None:
        await self.follow_socket()
        due = await self._worker.call(self._exchange)
        if self._socket is not None:
            asyncio.get_running_loop().add_reader(self._socket, self._on_readable, self._socket)
        return None if due == math.inf else max(0.0, due - time.monotonic())

    def _on_readable(self, sock: socket.socket) -> None:
        asyncio.get_running_loop().remove_reader(sock)  # until the worker has read it
        self._rounds.set()

    def _exchange(self, node: Reconciler) -> float:
        encryption = node.encryption
        received = esp_socket.receive(encryption.socket) if encryption.socket else ()
        for peer, data in encryption.exchange(received, time.monotonic()):
            send_vxlan(self._settings, data, peer, encrypted=False)
        return encryption.due
