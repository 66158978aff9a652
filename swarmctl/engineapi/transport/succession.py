"""Passes requests in progress from a retired API process to its successor.

Unlike an idle connection (``carrier``), a stream must not wait in a backlog, or reach a release
that cannot continue it. So the process that accepts clients also listens on a socket of its own,
and greets each retired process that connects. The greeting is a promise to read until EOF. Each
message then has one request as JSON, with its descriptors.
"""

from __future__ import annotations

import base64
import json
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from swarm.linux.in_flight import send_descriptors
from swarm.linux.userns import set_buffer
from swarmctl.engineapi.transport.exchange import Exchange
from swarmctl.engineapi.transport.head import Head
from swarmctl.engineapi.transport.streams import ClientStream, Stream

SOCKET: Final = "api-1.sock"
"""File name of the successor's socket. Change its number if the messages or positions change."""

_MAX_MESSAGE: Final = 4 << 20
"""Maximum size of a message in bytes. It fits the largest head and the streams' buffers."""

_MAX_DESCRIPTORS: Final = 3  # the client, the engine and a lock
_TYPE: Final = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK


def create_socket() -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, _TYPE)
    set_buffer(sock, socket.SO_SNDBUF, _MAX_MESSAGE)
    return sock


def listen(sock: socket.socket, path: Path) -> None:
    """Make this process the successor of all retired ones. Raises OSError."""
    path.unlink(missing_ok=True)
    sock.bind(str(path))
    path.chmod(0o600)
    sock.listen()


async def connect(channel: Stream, path: Path) -> bool:
    """Connect to the successor, and wait for its greeting. Return False if there is none."""
    return channel.socket.connect_ex(str(path)) == 0 and bool(await channel.read())


def send(channel: Stream, exchange: Exchange) -> None:
    """Pass on a request, whose streams this process then no longer touches.

    Raises:
        OSError: nothing was sent, and the request continues here.
    """
    head = exchange.head
    streams: list[Stream] = [exchange.client]
    if exchange.upstream is not None:
        streams.append(exchange.upstream)
    message = {
        "line": [head.method, head.path, head.query, head.protocol],
        "headers": [_encode(*header) for header in head.headers],
        "buffers": [_encode(*stream.buffers) for stream in streams],
        "keep_alive": exchange.keep_alive,
        "is_response_started": exchange.is_response_started,
        "position": exchange.position,
    }
    descriptors = [stream.socket.fileno() for stream in streams]
    if exchange.lock is not None:
        descriptors.append(exchange.lock)
    send_descriptors(channel.socket, json.dumps(message).encode(), descriptors)
    for stream in streams:
        stream.abandon()


async def receive(channel: Stream) -> AsyncIterator[Exchange]:
    """Greet a retired process, and yield its requests. Raises OSError."""
    await channel.write(b"\n")
    while True:
        await channel.wait_readable()
        data, descriptors, _, _ = socket.recv_fds(channel.socket, _MAX_MESSAGE, _MAX_DESCRIPTORS)
        if not data:
            return
        yield _restore(json.loads(data), descriptors)


def _restore(message: dict[str, Any], descriptors: list[int]) -> Exchange:
    method, path, query, protocol = message["line"]
    headers = [_decode(*header) for header in message["headers"]]
    buffers = [_decode(*pair) for pair in message["buffers"]]
    client = ClientStream(socket.socket(fileno=descriptors.pop(0)), *buffers.pop(0))
    exchange = Exchange(client, Head(method, path, query, headers, protocol), None)
    if buffers:
        exchange.upstream = Stream(socket.socket(fileno=descriptors.pop(0)), *buffers.pop(0))
    if descriptors:
        exchange.lock = descriptors.pop(0)
    exchange.keep_alive = message["keep_alive"]
    exchange.is_response_started = message["is_response_started"]
    exchange.position = message["position"]
    return exchange


def _encode(first: bytes, second: bytes) -> tuple[str, str]:
    return base64.b64encode(first).decode(), base64.b64encode(second).decode()


def _decode(first: str, second: str) -> tuple[bytes, bytes]:
    return base64.b64decode(first), base64.b64decode(second)
