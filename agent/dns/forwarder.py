"""Forwards queries to upstream DNS servers.

As in Docker, replies take precedence in the configured order of the servers, so that a public
fallback cannot overrule a slow internal server. The next server is queried early, so that its reply
is ready if needed.

Every query has a random message id and its own socket, and so a random source port. Only sockets to
the DNS server of a container's engine are reused. Opening them requires a thread, and their packets
never leave the container.
"""

from __future__ import annotations

import asyncio
import resource
import socket
import time
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address
from random import Random
from typing import Any, Final

from dns.rcode import FORMERR, NOTIMP, REFUSED, SERVFAIL, Rcode

from agent.dns import redirect, relay
from agent.dns.messages import MAX_MESSAGE, Query, parse_reply_untrusted
from agent.dns.quota import Quota
from agent.linux.descriptors import lifted
from swarm.errors import InvalidArgumentError, SwarmError, UnavailableError, WireError
from swarm.net.sockets import split_target

MAX_UPSTREAMS: Final = 6
"""Maximum number of upstream DNS servers per container. resolv.conf(5) allows three."""
MAX_QUERIES: Final = 4096
"""Maximum number of concurrent forwarded queries on this node. Further queries wait."""
HEDGE: Final = 0.4
"""Seconds without a reply after which the next upstream server is queried in parallel."""
PATIENCE: Final = 4.0
"""Seconds to wait for a preferred upstream server before using a fallback server's reply."""
DEADLINE: Final = 4.5
"""Overall timeout for a forwarded query, in seconds. Stub resolvers give up after five."""
MAX_MISSES: Final = 3
"""Number of consecutive misses after which an upstream server is considered down.

A miss is a query that only a later server answered.
"""
PENALTY: Final = 30.0
"""Seconds for which an upstream server is considered down, unless it answers again.

Replies from other servers are used without waiting for it.
"""
MAX_REMEMBERED: Final = 1024
"""Maximum number of failed servers that are remembered."""
MAX_IDLE: Final = 24
"""Maximum number of idle sockets kept for queries to a container engine's DNS server."""

_FAILED: Final = {SERVFAIL, REFUSED}
_NOT_UNDERSTOOD: Final = {FORMERR, NOTIMP}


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
    """Parse a container's upstream DNS servers.

    Raises the same errors as :meth:`Upstream.parse`.
    """
    upstreams = []
    for text in texts:
        upstream = Upstream.parse(text.removeprefix(redirect.ON_OVERLAY))
        is_inside = upstream.is_engine or text.startswith(redirect.ON_OVERLAY)
        upstreams.append(replace(upstream, netns=netns) if is_inside else upstream)
    return tuple(upstreams)


class Channel:
    """A connected UDP socket for one query at a time.

    It stays in the event loop until it is closed, because adding and removing it costs more than a
    query.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._loop = asyncio.get_running_loop()
        self._waiting: tuple[Query, bytes, asyncio.Future[tuple[bytes, Rcode]]] | None = None
        self._error: OSError | None = None
        self._loop.add_reader(sock.fileno(), self._receive)

    def ask(self, query: Query, identity: bytes) -> asyncio.Future[tuple[bytes, Rcode]]:
        """Send a query with the message id ``identity``, and return a future for the reply.

        Socket errors are reported as OSError.
        """
        if self._error is not None:
            raise self._error
        self._socket.send(identity + query.data[2:])  # its buffer is empty
        reply: asyncio.Future[tuple[bytes, Rcode]] = self._loop.create_future()
        self._waiting = (query, identity, reply)
        return reply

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
"""A container's unused UDP sockets.

Its server closes them, because they keep its namespace alive.
"""


class Forwarder:
    """Forwards the DNS queries of all containers to their upstream servers.

    Args:
        rng: for message ids; must be :class:`random.SystemRandom` except in tests.
        clock: returns monotonic seconds.
    """

    def __init__(self, *, rng: Random, clock: Callable[[], float] = time.monotonic) -> None:
        self._rng = rng
        self._clock = clock
        self._misses: OrderedDict[Upstream, tuple[int, float]] = OrderedDict()
        """How many queries a server has missed in a row, and when it missed the last one."""
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.quota = Quota(min(MAX_QUERIES, files // 4))
        """The node-wide limit on concurrent queries, which protects the agent's descriptors."""

    async def ask(
        self,
        query: Query,
        upstreams: tuple[Upstream, ...],
        *,
        tcp: bool,
        idle: Idle | None = None,
        seconds: float | None = None,
    ) -> bytes:
        """Forward a query, and return the usable reply of the most preferred server.

        FORMERR and NOTIMP are returned if no server has a better reply, because they tell the
        client to retry without EDNS. ``seconds`` overrides the default timeout.

        Raises:
            UnavailableError: no server answered in time, or all of them failed.
        """
        rejections: list[bytes] = []
        data = relay.without_hop_options(query.data)
        if data != query.data:
            query = replace(query, data=data)

        async def attempt(upstream: Upstream) -> bytes | None:
            """Return a server's reply, b"" for an error code, or None if it is unreachable."""
            reply, code = await self._exchange(query, upstream, tcp=tcp, idle=idle)
            if reply and code in _NOT_UNDERSTOOD:
                rejections.append(reply)
                plain = replace(query, data=relay.without_edns(query))
                # A fallback must not overrule a server only because that one lacks EDNS.
                if plain.data != query.data and upstream != upstreams[-1]:
                    reply, code = await self._exchange(plain, upstream, tcp=tcp, idle=idle)
            return b"" if code in _FAILED or code in _NOT_UNDERSTOOD else reply

        reply = None
        if len(upstreams) == 1:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds or DEADLINE):
                    reply = await attempt(*upstreams)
        else:
            servers = list(dict.fromkeys(upstreams[:MAX_UPSTREAMS]))
            reply = await self._ask_in_order(attempt, servers, seconds or DEADLINE)
        if not reply and not rejections:
            raise UnavailableError("no DNS server answered")
        return relay.for_client(reply or rejections[0], query)

    async def _ask_in_order(
        self,
        attempt: Callable[[Upstream], Coroutine[Any, Any, bytes | None]],
        unasked: list[Upstream],
        seconds: float,
    ) -> bytes | None:
        now = asyncio.get_running_loop().time
        began = now()
        attempts: dict[Upstream, asyncio.Task[bytes | None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                reply, earlier = _first_reply(attempts)
                if reply:
                    earlier = [server for server in earlier if not self._is_down(server)]
                    unasked.clear()
                    seconds = min(seconds, PATIENCE)
                pending = {attempts[server] for server in earlier if not attempts[server].done()}
                left = began + seconds - now()
                if left <= 0 or not (pending or unasked):
                    break
                if unasked:
                    server = unasked.pop(0)
                    attempts[server] = group.create_task(attempt(server))
                    pending.add(attempts[server])
                pause = min(HEDGE, left) if unasked else left
                await asyncio.wait(pending, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
            for task in attempts.values():
                task.cancel()
        if reply:
            for server in earlier:
                self._note_miss(server)
        return reply

    async def _exchange(
        self, query: Query, upstream: Upstream, *, tcp: bool, idle: Idle | None
    ) -> tuple[bytes, Rcode] | tuple[None, None]:
        """Query one server, and return its reply and response code unless it is unreachable."""
        identity = self._rng.randbytes(2)
        try:
            if tcp:
                reply, code = await _ask_tcp(query, upstream, identity)
            else:
                reusable = idle if upstream.is_engine else None
                reply, code = await _ask_udp(query, upstream, identity, idle=reusable)
        except (OSError, EOFError, WireError):
            return None, None
        if self._misses:
            self._misses.pop(upstream, None)
        return reply, code

    def _is_down(self, upstream: Upstream) -> bool:
        misses, last = self._misses.get(upstream, (0, 0.0))
        return misses >= MAX_MISSES and self._clock() < last + PENALTY

    def _note_miss(self, upstream: Upstream) -> None:
        misses, _ = self._misses.pop(upstream, (0, 0.0))
        self._misses[upstream] = misses + 1, self._clock()
        while len(self._misses) > MAX_REMEMBERED:
            self._misses.popitem(last=False)


def _first_reply(
    attempts: dict[Upstream, asyncio.Task[bytes | None]],
) -> tuple[bytes | None, list[Upstream]]:
    """Return the first good reply so far, and the servers before it that have not replied."""
    silent: list[Upstream] = []
    for server, task in attempts.items():
        if not task.done() or task.result() is None:
            silent.append(server)
        elif task.result():
            return task.result(), silent
    return None, silent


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


def _check_reply(data: bytes, query: Query, identity: bytes) -> tuple[bytes, Rcode]:
    """Validate a reply, and return it with the client's message id, plus its response code."""
    if data[:2] != identity:
        raise WireError("reply to another query")
    reply = query.data[:2] + data[2:]
    return reply, parse_reply_untrusted(reply, query)
