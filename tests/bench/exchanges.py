"""Measures established connections by the CPU time of the one thread that holds both ends.

The paths take turns.
"""

from __future__ import annotations

import socket
import statistics
import struct
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from support.namespaces import conversations
from support.namespaces.conversations import Conversation

from bench.table import Row, progress

TURNS = 41
ROUND_TRIPS = 1000
BULK = 16 << 20
"""Bytes in one batch."""


class Route(NamedTuple):
    """The namespaces of a client and a server, and the address that the client connects to."""

    client: str
    server: str
    address: str
    port: int = 0

    def open(self) -> Conversation:
        return Conversation(self.client, self.server, self.address, port=self.port)


def connects(route: Route) -> bool:
    try:
        route.open().close()
    except OSError:
        return False
    return True


def in_turns(measures: Mapping[str, Callable[[], float]]) -> dict[str, list[float]]:
    rates: dict[str, list[float]] = {name: [] for name in measures}
    for turn in range(TURNS):
        for name in list(measures)[:: 1 if turn % 2 else -1]:
            rates[name].append(measures[name]())
    progress(str({name: round(statistics.median(each), 2) for name, each in rates.items()}))
    return rates


def absolute(title: str, unit: str, rates: Mapping[str, Sequence[float]]) -> Iterator[Row]:
    for name, each in rates.items():
        value = statistics.median(each)
        what = f"{title}: {name}"
        yield Row(what=what, value=value, best=max(each), worst=min(each), count=TURNS, unit=unit)


def ratio(title: str, rates: Mapping[str, Sequence[float]], a: str, b: str, goal: str) -> Row:
    value = statistics.median(x / y for x, y in zip(rates[a], rates[b], strict=True))
    return Row(what=f"{title}: {a} / {b}", value=value, unit="", count=TURNS, goal=goal)


def blocking(*ends: socket.socket) -> None:
    """Let the kernel enforce the time limit: Python's own costs a further system call each time."""
    limit = struct.pack("ll", int(conversations.TIMEOUT), 0)
    for end in ends:
        end.settimeout(None)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def round_trips(conversation: Conversation) -> float:
    """Return thousands of round trips of 64 bytes per CPU second."""
    client, server, data = conversation.client, conversation.server, bytes(64)
    blocking(client, server)
    start = time.thread_time()
    for _ in range(ROUND_TRIPS):
        client.send(data)
        server.send(server.recv(64))
        client.recv(64)
    return ROUND_TRIPS / (time.thread_time() - start) / 1e3


def bulk(conversation: Conversation) -> float:
    """Return Gbit per CPU second."""
    client, server, buffer = conversation.client, conversation.server, bytearray(1 << 18)
    blocking(client, server)
    done, start = 0, time.thread_time()
    while done < BULK:
        left = client.send(buffer, socket.MSG_DONTWAIT)
        done += left
        while left:
            left -= server.recv_into(buffer)
    return 8 * done / (time.thread_time() - start) / 1e9
