"""Measures TCP connections with one thread that holds both ends, by default in CPU time."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from support.namespaces import conversations
from support.namespaces.conversations import Conversation

from swarm.linux.netns import in_netns

ROUND_TRIPS = 400
CONNECTIONS = 50
BULK = 8 << 20
"""Bytes in one batch."""

Clock = Callable[[], float]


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


def blocking(*ends: socket.socket) -> None:
    """Let the kernel enforce the time limit: Python's own costs a further system call each time."""
    limit = struct.pack("ll", int(conversations.TIMEOUT), 0)
    for end in ends:
        end.settimeout(None)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, limit)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def round_trips(conversation: Conversation, clock: Clock = time.thread_time) -> float:
    """Return thousands of round trips of 64 bytes per second of ``clock``."""
    client, server, data = conversation.client, conversation.server, bytes(64)
    blocking(client, server)
    start = clock()
    for _ in range(ROUND_TRIPS):
        client.send(data)
        server.send(server.recv(64))
        client.recv(64)
    return ROUND_TRIPS / (clock() - start) / 1e3


def bulk(conversation: Conversation, clock: Clock = time.thread_time) -> float:
    """Return Gbit per second of ``clock``."""
    client, server, buffer = conversation.client, conversation.server, bytearray(1 << 18)
    blocking(client, server)
    done, start = 0, clock()
    while done < BULK:
        left = client.send(buffer, socket.MSG_DONTWAIT)
        done += left
        while left:
            left -= server.recv_into(buffer)
    return 8 * done / (clock() - start) / 1e9


def new_connections(route: Route, clock: Clock = time.thread_time) -> float:
    """Return thousands of connections per second of ``clock``, each with one round trip."""
    with in_netns(route.server):
        listener = socket.create_server(("", route.port))
    with listener, in_netns(route.client):
        blocking(listener)
        target, start = (route.address, listener.getsockname()[1]), clock()
        for _ in range(CONNECTIONS):
            with socket.socket() as client:
                client.connect(target)
                with listener.accept()[0] as server:
                    client.send(b"?")
                    server.send(server.recv(1))
                    client.recv(1)
        return CONNECTIONS / (clock() - start) / 1e3


def _established(
    measure: Callable[[Conversation, Clock], float], route: Route, clock: Clock = time.thread_time
) -> float:
    """Use a new connection for each batch, so that the state of one does not decide the result."""
    with route.open() as conversation:
        if measure is bulk:
            bulk(conversation)  # lets the windows grow
        return measure(conversation, clock)


WORKLOADS = (
    ("round trips", "k/s", partial(_established, round_trips)),
    ("bulk data", "Gbit/s", partial(_established, bulk)),
    ("new connections", "k/s", new_connections),
)
"""The name and unit of each workload, and the function that measures one batch on a route."""
