"""Carries the leader's requests to a keeper (:mod:`swarm.keeper_protocol`)."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from swarm import timing
from swarm.contract import GOSSIP_PORT
from swarm.keeper_protocol import MAX_ORDER

AskKeeper: TypeAlias = Callable[[str, bytes], Awaitable[bytes | None]]
"""The signature of :func:`ask_keeper`."""


async def ask_keeper(address: str, request: bytes) -> bytes | None:
    """Send a request to a keeper, and return the reply. Return None if none arrives in time."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with contextlib.suppress(OSError):
        async with asyncio.timeout(timing.KEEPER_TIMEOUT):
            return await _exchange(family, address, request)
    return None


async def _exchange(family: int, address: str, request: bytes) -> bytes | None:
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
        await loop.sock_connect(sock, (address, GOSSIP_PORT))
        await loop.sock_sendall(sock, request)
        sock.shutdown(socket.SHUT_WR)
        reply = b""
        while len(reply) < MAX_ORDER and (data := await loop.sock_recv(sock, MAX_ORDER)):
            reply += data
        return reply or None
