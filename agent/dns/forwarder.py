"""Forwards queries to upstream DNS servers.

If a server is slow, the next one is asked as well, and the first good reply is used. Servers that failed
recently come last. Every query has its own socket, hence a random source port, and a random message id. Only the sockets that
lead to a container's engine are used again: they take a thread to open, and their packets never leave the container.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address
from random import Random
from typing import Any, Final

from dns.rcode import FORMERR, NOTIMP, REFUSED, SERVFAIL, Rcode

from agent.dns import redirect
from agent.dns.messages import MAX_MESSAGE, Query, parse_reply_untrusted
from swarm.errors import InvalidArgumentError, SwarmError, UnavailableError, WireError
from swarm.net.sockets import split_target

MAX_UPSTREAMS: Final = 6
"""Maximum number of servers per container; resolv.conf(5) allows three."""
MAX_QUERIES: Final = 1024
"""Maximum number of queries of all containers at a time."""
HEDGE: Final = 0.4
"""Seconds without a reply after which the next server is asked as well."""
DEADLINE: Final = 4.5
"""Seconds for a whole query; stub resolvers give up after five."""
PENALTY: Final = 30.0
"""Seconds for which a server that failed is asked last."""
MAX_REMEMBERED: Final = 1024
"""Maximum number of failed servers that are remembered."""
MAX_IDLE: Final = 24
"""Maximum number of unused sockets that are kept for a container's engine."""

_TRY_NEXT: Final = {SERVFAIL, REFUSED, NOTIMP, FORMERR}


@dataclass(frozen=True, slots=True)
class Upstream:
    """A DNS server that queries are forwarded to.

    Attributes:
        netns: path of the container from which it is queried; empty for the host.
    """

    host: str
    port: int = 53
    netns: str = ""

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


def parse_upstreams(texts: Iterable[str], netns: str) -> tuple[Upstream, ...]:
    """Parse the servers of the container with a network namespace; raises like :meth:`Upstream.parse`."""
    upstreams = []
    for text in texts:
        upstream = Upstream.parse(text.removeprefix(redirect.ON_OVERLAY))
        is_inside = upstream.is_engine or text.startswith(redirect.ON_OVERLAY)
        upstreams.append(replace(upstream, netns=netns) if is_inside else upstream)
    return tuple(upstreams)


class Channel:
    """A connected UDP socket for one query at a time.

    It stays in the event loop until it is closed, because adding and removing it costs more than a query.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._loop = asyncio.get_running_loop()
        self._waiting: tuple[Query, bytes, asyncio.Future[tuple[bytes, Rcode]]] | None = None
        self._error: OSError | None = None
        self._loop.add_reader(sock.fileno(), self._receive)

    def ask(self, query: Query, identity: bytes) -> asyncio.Future[tuple[bytes, Rcode]]:
        """Send a query with another id; the result is its reply, or an OSError."""
        if self._error is not None:
            raise self._error
        self._socket.send(identity + query.data[2:])  # its buffer is empty
        self._waiting = query, identity, self._loop.create_future()
        return self._waiting[2]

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


Idle = dict[Upstream, list[Channel]]
"""A container's unused UDP sockets. Its server closes them, because they keep its namespace alive."""


class Forwarder:
    """Forwards the queries of all containers.

    Args:
        rng: for message ids; must be :class:`random.SystemRandom` except in tests.
        clock: returns monotonic seconds.
    """

    def __init__(self, *, rng: Random, clock: Callable[[], float] = time.monotonic) -> None:
        self._rng = rng
        self._clock = clock
        self._failed: OrderedDict[Upstream, float] = OrderedDict()
        self._active = 0

    @property
    def busy(self) -> bool:
        """Whether further queries have to be refused."""
        return self._active >= MAX_QUERIES

    async def ask(
        self, query: Query, upstreams: tuple[Upstream, ...], *, tcp: bool, idle: Idle | None = None
    ) -> bytes:
        """Return the first good reply of these servers, which are in order of preference.

        Raises:
            UnavailableError: no server answered in time, or all of them failed.
        """
        waiting, attempt = self.order(upstreams), partial(self._attempt, query, tcp=tcp, idle=idle)
        self._active += 1
        try:
            async with asyncio.timeout(DEADLINE):
                if reply := await (
                    attempt(*waiting) if len(waiting) == 1 else _hedged(attempt, waiting)
                ):
                    return reply
        except TimeoutError:
            for upstream in upstreams[:MAX_UPSTREAMS]:
                self._penalize(upstream)
        finally:
            self._active -= 1
        raise UnavailableError("no DNS server answered")

    def order(self, upstreams: tuple[Upstream, ...]) -> list[Upstream]:
        """Return the servers in the order in which they are asked: those that failed come last."""
        if len(upstreams) == 1:
            return list(upstreams)
        now = self._clock()
        return sorted(
            dict.fromkeys(upstreams[:MAX_UPSTREAMS]),
            key=lambda upstream: self._failed.get(upstream, now) > now,
        )

    async def _attempt(
        self, query: Query, upstream: Upstream, *, tcp: bool, idle: Idle | None
    ) -> bytes | None:
        """Return a server's reply, or None if another server should be asked."""
        exchange = _ask_tcp if tcp else partial(_ask_udp, idle=idle if upstream.is_engine else None)
        try:
            reply, code = await exchange(query, upstream, self._rng.randbytes(2))
        except (OSError, EOFError, WireError):
            self._penalize(upstream)
            return None
        if code in _TRY_NEXT:  # no penalty: usually only this domain is broken
            return None
        self._failed.pop(upstream, None)
        return reply

    def _penalize(self, upstream: Upstream) -> None:
        self._failed[upstream] = self._clock() + PENALTY
        self._failed.move_to_end(upstream)
        while len(self._failed) > MAX_REMEMBERED:
            self._failed.popitem(last=False)


async def _hedged(
    attempt: Callable[[Upstream], Coroutine[Any, Any, bytes | None]], waiting: list[Upstream]
) -> bytes | None:
    running: set[asyncio.Task[bytes | None]] = set()
    async with asyncio.TaskGroup() as group:
        while waiting or running:
            if waiting:
                running.add(group.create_task(attempt(waiting.pop(0))))
            done, running = await asyncio.wait(
                running, timeout=HEDGE if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            for reply in filter(None, (task.result() for task in done)):
                for task in running:
                    task.cancel()
                return reply
    return None


async def _ask_udp(
    query: Query, upstream: Upstream, identity: bytes, *, idle: Idle | None
) -> tuple[bytes, Rcode]:
    kept = [] if idle is None else idle.setdefault(upstream, [])
    while True:
        is_reused = bool(kept)
        channel = kept.pop() if is_reused else Channel(await _connect(upstream, socket.SOCK_DGRAM))
        try:
            reply = await channel.ask(query, identity)
        except BaseException as error:
            channel.close()
            if is_reused and isinstance(error, OSError):  # a restarted engine has another port
                continue
            raise
        if idle is not None and len(kept) < MAX_IDLE:
            kept.append(channel)
        else:
            channel.close()
        return reply


async def _ask_tcp(query: Query, upstream: Upstream, identity: bytes) -> tuple[bytes, Rcode]:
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
                redirect.upstream_socket, upstream.netns, kind, upstream.host
            )
        except SwarmError as error:
            raise OSError(str(error)) from error
    else:
        sock = socket.socket(socket.AF_INET6 if ":" in upstream.host else socket.AF_INET, kind)
    try:
        sock.setblocking(False)
        if kind == socket.SOCK_DGRAM:
            sock.connect((upstream.host, upstream.port))
        else:
            await asyncio.get_running_loop().sock_connect(sock, (upstream.host, upstream.port))
    except BaseException:
        sock.close()
        raise
    return sock


def _check_reply(data: bytes, query: Query, identity: bytes) -> tuple[bytes, Rcode]:
    """Return a reply with the client's message id, and its response code."""
    if data[:2] != identity:
        raise WireError("reply to another query")
    reply = query.data[:2] + data[2:]
    return reply, parse_reply_untrusted(reply, query)
