"""The socket on the gossip port through which the leader reaches a node without a daemon.

Requests come over TCP, because its replies pass every firewall that admits gossip. The leader ends
its request by closing its half of the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import deque
from typing import Final

from agent.lifecycle.processes import readable
from swarm.contract import GOSSIP_PORT
from swarm.keeper_protocol import MAX_ORDER, may_be_request
from swarm.net.limiter import ConnectionLimiter, ConnectionLimits
from swarm.net.sockets import ACCEPT_PAUSE, limit_segments

CONNECTION_LIMITS: Final = ConnectionLimits(total=64, address=32, subnet=48)
"""Limits the connections whose request is incomplete. A new one displaces the oldest."""


class OrderPort:
    """Receives the leader's requests. Creating it raises OSError if the port is in use."""

    def __init__(self, host: str, port: int = GOSSIP_PORT) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with contextlib.ExitStack() as sockets:
            self._listener = sockets.enter_context(socket.socket(family, socket.SOCK_STREAM))
            self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            limit_segments(self._listener)
            self._listener.setblocking(False)
            self._listener.bind((host, port))
            self._listener.listen()
            sockets.pop_all()
        self._limiter = ConnectionLimiter[socket.socket](CONNECTION_LIMITS)
        self._incomplete: dict[socket.socket, bytes] = {}
        self._complete: list[socket.socket] = []
        self._requests: deque[tuple[bytes, socket.socket]] = deque()

    async def receive(self, seconds: float | None) -> tuple[bytes, socket.socket] | None:
        """Wait up to ``seconds`` for input. Return a request and its sender if one is complete.

        The request must be answered before the next call, or not at all.
        """
        if not self._requests:
            while self._complete:
                self._complete.pop().close()
            sockets = (self._listener, *self._incomplete)
            await readable(*(sock.fileno() for sock in sockets), within=seconds)
            await self._accept()
            for connection in tuple(self._incomplete):
                self._read(connection)
        return self._requests.popleft() if self._requests else None

    async def _accept(self) -> None:
        try:
            connection, address = self._listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        except OSError:  # Without a free descriptor, the listener stays readable.
            await asyncio.sleep(ACCEPT_PAUSE)
            return
        connection.setblocking(False)
        self._incomplete[connection] = b""
        if displaced := self._limiter.enter(connection, address[0]):
            del self._incomplete[displaced]
            displaced.close()

    def _read(self, connection: socket.socket) -> None:
        try:
            data = connection.recv(MAX_ORDER + 1)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        self._incomplete[connection] += data
        # Other nodes' gossip connects too, and must not be kept waiting.
        if not data or not may_be_request(self._incomplete[connection]):
            self._limiter.leave(connection)
            self._complete.append(connection)
            self._requests.append((self._incomplete.pop(connection), connection))

    def send(self, answer: bytes, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection:  # The leader repeats its request.
            connection.send(answer)

    def close(self) -> None:
        for sock in (self._listener, *self._incomplete, *self._complete):
            sock.close()
