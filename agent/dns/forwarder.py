"""Forwards queries to upstream DNS servers.

As in Docker, replies take precedence in the configured order of the servers, so that a public
fallback cannot overrule a slow internal server. The next server is queried early, so that its reply
is ready if needed.
"""

from __future__ import annotations

import asyncio
import resource
import time
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any, Final

from dns.rcode import FORMERR, NOTIMP, REFUSED, SERVFAIL

from agent.dns import redirect, relay
from agent.dns.messages import Query
from agent.dns.quota import Quota
from agent.dns.transport import SocketPool, Upstream, ask_tcp, ask_udp
from swarm.errors import UnavailableError, WireError

MAX_UPSTREAMS: Final = 6
"""Maximum number of upstream DNS servers per container. resolv.conf(5) allows three."""
MAX_QUERIES: Final = 4096
"""Maximum number of concurrent forwarded queries on this node. Further queries wait."""
HEDGE: Final = 0.4
"""Seconds without a reply after which the next upstream server is queried in parallel."""
PREFERRED_TIMEOUT: Final = 4.0
"""Seconds to wait for a preferred upstream server before using a fallback server's reply."""
DEADLINE: Final = 4.5
"""Overall timeout for a forwarded query, in seconds. Stub resolvers give up after five."""
MAX_MISSES: Final = 3
"""Number of consecutive misses after which an upstream server is considered down.

A miss is a query that only a later server answered.
"""
REPORTED_MISSES: Final = 2
"""Number of consecutive misses that the doctor reports. One lookup often has two queries."""
PENALTY: Final = 30.0
"""Seconds for which an upstream server is considered down, unless it answers again.

Replies from other servers are used without waiting for it.
"""
MAX_REMEMBERED: Final = 1024
"""Maximum number of failed servers that are remembered."""

_FAILED: Final = {SERVFAIL, REFUSED}
_NOT_UNDERSTOOD: Final = {FORMERR, NOTIMP}


def parse_upstreams(texts: Iterable[str], netns: str) -> tuple[Upstream, ...]:
    """Parse a container's upstream DNS servers.

    Raises the same errors as :meth:`Upstream.parse`.
    """
    upstreams = []
    for text in texts:
        upstream = Upstream.parse(text.removeprefix(redirect.ON_OVERLAY))
        is_inside = upstream.is_engine or text.startswith(redirect.ON_OVERLAY)
        upstreams.append(upstream._replace(netns=netns) if is_inside else upstream)
    return tuple(upstreams)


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
        pool: SocketPool | None = None,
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
            reply, code = await self._exchange(query, upstream, tcp=tcp, pool=pool)
            if reply and code in _NOT_UNDERSTOOD:
                rejections.append(reply)
                plain = replace(query, data=relay.without_edns(query))
                # A fallback must not overrule a server only because that one lacks EDNS.
                if plain.data != query.data and upstream != upstreams[-1]:
                    reply, code = await self._exchange(plain, upstream, tcp=tcp, pool=pool)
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
                    seconds = min(seconds, PREFERRED_TIMEOUT)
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
        self, query: Query, upstream: Upstream, *, tcp: bool, pool: SocketPool | None
    ) -> tuple[bytes, int] | tuple[None, None]:
        """Query one server, and return its reply and response code unless it is unreachable."""
        identity = self._rng.randbytes(2)
        try:
            if tcp:
                reply, code = await ask_tcp(query, upstream, identity)
            else:
                reply, code = await ask_udp(query, upstream, identity, pool)
        except (OSError, EOFError, WireError):
            return None, None
        if self._misses:
            self._misses.pop(upstream, None)
        return reply, code

    def _is_down(self, upstream: Upstream) -> bool:
        misses, last = self._misses.get(upstream, (0, 0.0))
        return misses >= MAX_MISSES and self._clock() < last + PENALTY

    def last_miss(self, upstream: Upstream) -> float | None:
        """Return when a server has last missed a query, if it has missed several in a row."""
        misses, last = self._misses.get(upstream, (0, 0.0))
        return last if misses >= REPORTED_MISSES else None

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
