"""Exchanges one query and its reply with an upstream DNS server, over UDP or TCP.

UDP sockets are reused, because opening one costs more than a query. Each query still gets a random
source port, which makes replies hard to forge: an idle socket is disconnected, and the kernel
chooses a new port when it connects again. Only sockets to the DNS server of a container's engine
stay connected, since their packets never leave the container.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from agent.dns import redirect
from agent.dns.messages import MAX_MESSAGE, Query, parse_reply_untrusted
from agent.linux.descriptors import lifted
from swarm.errors import InvalidArgumentError, SwarmError, WireError
from swarm.linux import libc
from swarm.net.sockets import split_target

MAX_IDLE: Final = 24
"""Maximum number of idle UDP sockets per container and upstream server."""
IDLE_SECONDS: Final = 30.0
"""Maximum time for which an idle UDP socket is kept, in seconds."""


class Upstream(NamedTuple):
    """A DNS server that queries are forwarded to.

    Attributes:
        netns: path of the container from which it is queried; empty for the host.
        ordinary: whether it is queried through a socket like the container's own, as Docker does.
            The container could forge the replies, so they must not open outbound rules.
    """

    host: str
    port: int = 53
    netns: str = ""
    ordinary: bool = False

    @property
    def is_engine(self) -> bool:
        return self.host == redirect.ADDRESS

    @classmethod
    def parse(cls, text: str) -> Upstream:
        """Parse ``ADDRESS``, ``ADDRESS:PORT`` or ``[ADDRESS]:PORT``.

        Raises:
            InvalidArgumentError: it has another form.
        """
        bare = text[1:-1] if text.startswith("[") and text.endswith("]") else text
        with suppress(ValueError):
            return cls(str(ip_address(bare)))
        host, port = split_target(text)
        try:
            return cls(str(ip_address(host)), port)
        except ValueError as error:
            raise InvalidArgumentError(f"{text!r} is not the address of a DNS server") from error


class Channel:
    """A connected UDP socket for one query at a time.

    It stays in the event loop until it is closed, because adding and removing it costs more than a
    query.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._loop = asyncio.get_running_loop()
        self._waiting: tuple[Query, bytes, asyncio.Future[tuple[bytes, int]]] | None = None
        self._error: OSError | None = None
        self._loop.add_reader(sock.fileno(), self._receive)

    def ask(self, query: Query, identity: bytes) -> asyncio.Future[tuple[bytes, int]]:
        """Send a query with the message id ``identity``, and return a future for the reply.

        Socket errors are reported as OSError.
        """
        if self._error is not None:
            raise self._error
        self._socket.send(identity + query.data[2:])  # The empty buffer never blocks.
        reply: asyncio.Future[tuple[bytes, int]] = self._loop.create_future()
        self._waiting = (query, identity, reply)
        return reply

    def connect(self, upstream: Upstream) -> None:
        self._socket.connect((upstream.host, upstream.port))

    def disconnect(self) -> None:
        libc.disconnect(self._socket.fileno())

    def close(self) -> None:
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()

    def _receive(self) -> None:
        if self._waiting is None or self._waiting[2].done():
            try:
                self._socket.recv(1)  # a duplicate, or a late reply
            except BlockingIOError:
                pass
            except OSError as error:  # uvloop stops watching a socket after an error
                self._error = error
            return
        query, identity, reply = self._waiting
        try:
            reply.set_result(_check_reply(self._socket.recv(MAX_MESSAGE), query, identity))
        except (BlockingIOError, WireError):
            pass  # forged or late: the right reply may still arrive
        except OSError as error:
            reply.set_exception(error)


class SocketPool:
    """A container's idle UDP sockets. They keep its network namespace alive until closed."""

    def __init__(self) -> None:
        self._idle: dict[Upstream, list[Channel]] = {}
        self._expiry: asyncio.TimerHandle | None = None

    def take(self, upstream: Upstream) -> Channel | None:
        channels = self._idle.get(upstream)
        return channels.pop() if channels else None

    def put(self, upstream: Upstream, channel: Channel) -> None:
        """Keep a socket for another query, or close it."""
        channels = self._idle.setdefault(upstream, [])
        has_zone = "%" in upstream.host  # Disconnecting would unbind it from its interface.
        if has_zone or len(channels) >= MAX_IDLE:
            channel.close()
            return
        if not upstream.is_engine:
            channel.disconnect()
        channels.append(channel)
        if self._expiry is None:
            self._expiry = asyncio.get_running_loop().call_later(IDLE_SECONDS, self.close)

    def close(self) -> None:
        """Close all idle sockets. The pool remains usable."""
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
        for channels in self._idle.values():
            for channel in channels:
                channel.close()
        self._idle.clear()


async def ask_udp(
    query: Query, upstream: Upstream, identity: bytes, pool: SocketPool | None
) -> tuple[bytes, int]:
    """Send a query with the message id ``identity``, and return the reply and its response code."""
    while True:
        reused = pool.take(upstream) if pool else None
        channel = reused or Channel(await _connect(upstream, socket.SOCK_DGRAM))
        try:
            if reused and not upstream.is_engine:
                channel.connect(upstream)
            reply = await channel.ask(query, identity)
        except BaseException as error:
            channel.close()
            if reused and isinstance(error, OSError):  # The engine may have changed ports.
                continue
            raise
        if pool:
            pool.put(upstream, channel)
        else:
            channel.close()
        return reply


async def ask_tcp(query: Query, upstream: Upstream, identity: bytes) -> tuple[bytes, int]:
    """Like :func:`ask_udp`, but over a new TCP connection."""
    sock = await _connect(upstream, socket.SOCK_STREAM)
    reader, writer = await asyncio.open_connection(sock=sock)
    try:
        writer.write(len(query.data).to_bytes(2, "big") + identity + query.data[2:])
        length = int.from_bytes(await reader.readexactly(2), "big")
        return _check_reply(await reader.readexactly(length), query, identity)
    finally:
        writer.close()


async def _connect(upstream: Upstream, kind: socket.SocketKind) -> socket.socket:
    """Return a socket that is connected to a server."""
    if upstream.netns:
        try:
            sock = await asyncio.to_thread(
                redirect.upstream_socket,
                upstream.netns,
                kind,
                upstream.host,
                ordinary=upstream.ordinary,
            )
        except SwarmError as error:
            raise OSError(str(error)) from error
    else:
        sock = socket.socket(socket.AF_INET6 if ":" in upstream.host else socket.AF_INET, kind)
    host, _, zone = upstream.host.partition("%")
    try:
        sock = lifted(sock)
        sock.setblocking(False)
        if zone and ip_address(host).is_link_local:  # connecting would drop the zone
            is_index = zone.isdecimal() and len(zone) < 10
            interface = socket.if_indextoname(int(zone)) if is_index else zone
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        if kind == socket.SOCK_DGRAM:
            sock.connect((host, upstream.port))
        else:
            await asyncio.get_running_loop().sock_connect(sock, (host, upstream.port))
    except BaseException:
        sock.close()
        raise
    return sock


def _check_reply(data: bytes, query: Query, identity: bytes) -> tuple[bytes, int]:
    """Validate a reply, and return it with the client's message id, plus its response code."""
    if data[:2] != identity:
        raise WireError("reply to another query")
    reply = query.data[:2] + data[2:]
    return reply, parse_reply_untrusted(reply, query)
