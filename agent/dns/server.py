"""The DNS server of one container: answers from the name table, and forwards the rest."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import dns.rcode
import dns.rdatatype

from agent.dns import messages, relay
from agent.dns.answers import LocalAnswer, Precedence, answer, has_overlay_address, overrides
from agent.dns.bypass import Bypass
from agent.dns.failures import TEST_QUERY_ID, FailedNames
from agent.dns.forwarder import Forwarder
from agent.dns.messages import MAX_MESSAGE, Answer, Query
from agent.dns.names import NO_LINKS, Links, NameTable, is_label
from agent.dns.prepared import MAX_CACHE_SECONDS, NO_SUCH_NAME, Prepared, PreparedReplies
from agent.dns.quota import OverloadedError, Quota
from agent.dns.transport import SocketPool, Upstream
from swarm.errors import UnavailableError
from swarm.reports.traffic import RECENT_SECONDS, NameServerOutage, UnknownName

MAX_FORWARDED: Final = 1024
"""Maximum number of concurrent forwarded queries per container. Further queries wait."""
MAX_CONNECTIONS: Final = 128
"""Maximum number of TCP connections of one container."""
MAX_PIPELINED: Final = 32
"""Maximum number of unanswered queries on one TCP connection; further ones are not read yet."""
IDLE: Final = 10.0
"""Seconds after which a TCP connection without new queries is closed (RFC 7766: a few seconds)."""
DRAIN_SECONDS: Final = 2.0
"""How long a server that makes way for another finishes its queries and TCP connections."""
BACKLOG: Final = 64
MAX_BATCH: Final = 32
"""Work budget for one container's queries before yielding to the event loop.

A prepared reply costs one unit per record. A query that has to be parsed uses the whole budget.
"""
FORWARD_COST: Final = 4
"""Cost of forwarding a query that dnspython need not parse, counted against :data:`MAX_BATCH`."""
LABEL_SECONDS: Final = 1.0
"""Timeout for a forwarded query for a single-label name, in seconds.

An engine answers immediately for its own containers. It forwards all other names, and Docker 20.10
does not reply if that fails.
"""

LINKS_SECONDS: Final = 2.0
"""Maximum time for which a new container's queries wait until its links are known, in seconds.

Docker tells them only once the container runs. Resolvers repeat a query after 2.5 s or more.
"""
MAX_HELD: Final = 256
"""Maximum number of queries that wait for a container's links. A further one ends the wait."""

MIN_UNANSWERED: Final = 2
"""Number of queries in a row without a usable reply that make an outage of the name servers."""

Reply = Callable[[bytes], object]
Admit = Callable[[Answer], Awaitable[bool]]
"""A callback that allows a DNS answer's addresses in a container's outbound rules.

It returns False on failure.
"""


class Server:
    """Answers the DNS queries of one container.

    ``networks`` has the ids of its networks, in order of preference. ``group`` owns the server's
    tasks. ``admit`` is awaited before a forwarded reply is sent, even a cached one. ``clock``
    returns monotonic seconds. ``find_bypass`` returns which queries can skip the engine's server.
    With ``awaits_links``, the first queries wait for :meth:`release`. ``service_id`` is set if the
    container is a task.
    """

    def __init__(
        self,
        *,
        names: NameTable,
        networks: tuple[str, ...],
        upstreams: tuple[Upstream, ...],
        forwarder: Forwarder,
        rng: Random,
        group: asyncio.TaskGroup,
        admit: Admit | None = None,
        clock: Callable[[], float] = time.monotonic,
        find_bypass: Callable[[], Awaitable[Bypass | None]] | None = None,
        links: Links = NO_LINKS,
        awaits_links: bool = False,
        service_id: str = "",
    ) -> None:
        self._held: list[Callable[[], object]] | None = [] if awaits_links else None
        self.find_bypass = find_bypass
        self._bypass_lookup: asyncio.Task[None] | None = None
        self._bypass: Bypass | None = None
        self._direct: tuple[Upstream, ...] = ()
        self._upstreams = upstreams
        self.admit = admit
        self._clock = clock
        self._quota = Quota(MAX_FORWARDED)
        self._names = names
        self._prepared = PreparedReplies()
        self._version = names.version
        self._forwarder = forwarder
        self._rng = Random(rng.getrandbits(64))  # noqa: S311  # only shuffles
        self._tcp_turn = asyncio.Lock()
        self._group = group
        self._forwarded: set[asyncio.Task[None]] = set()
        self._connections: set[asyncio.Task[None]] = set()
        self._udp: socket.socket | None = None
        self._tcp: asyncio.Server | None = None
        self._pool = SocketPool()
        self._closed = False
        self._unknown = FailedNames()
        self._unanswered = FailedNames()  # since the last usable reply of an upstream server
        self.configure(networks, upstreams, links, service_id)

    def configure(
        self,
        networks: tuple[str, ...],
        upstreams: tuple[Upstream, ...],
        links: Links = NO_LINKS,
        service_id: str = "",
    ) -> None:
        self._networks = networks
        self._links = links
        self._service_id = service_id
        if upstreams != self._upstreams:
            self._unanswered.clear()
        self._upstreams = upstreams
        self._engine = next((upstream for upstream in upstreams if upstream.is_engine), None)
        self._forwards_labels = any(upstream.netns for upstream in upstreams)
        self.forget_bypass()

    def release(self) -> None:
        """Handle the queries that have waited for the container's links, and hold no others."""
        held = self._held
        self._held = None
        for handle in held or ():
            handle()

    def _hold(self, held: list[Callable[[], object]], handle: Callable[[], object]) -> None:
        if not held:
            asyncio.get_running_loop().call_later(LINKS_SECONDS, self.release)
        held.append(handle)
        if len(held) > MAX_HELD:
            self.release()

    def forget_bypass(self) -> None:
        """Clear the cache, and stop skipping the engine's server until that is known to be safe."""
        if self._bypass_lookup is not None:
            self._bypass_lookup.cancel()
        self._bypass_lookup = None
        self._bypass = None
        self._prepared.clear()

    def _upstreams_for(self, query: Query) -> tuple[Upstream, ...]:
        """Choose a query's servers. No query waits for the engine's API to provide the bypass."""
        if self._bypass and self._bypass.applies_to(query.name) and not is_label(query.name):
            return self._direct or self._upstreams
        self._start_bypass_lookup()
        return self._upstreams

    def _start_bypass_lookup(self) -> None:
        if self._engine and self._bypass_lookup is None:
            self._bypass_lookup = self._group.create_task(self._load_bypass(self._engine.netns))

    async def _load_bypass(self, netns: str) -> None:
        if self.find_bypass is not None:
            self._bypass = await self.find_bypass()
        if self._bypass is not None:
            self._direct = tuple(
                Upstream(address) if from_host else Upstream(address, netns=netns, ordinary=True)
                for address, from_host in self._bypass.servers
            )

    async def listen(self, udp: socket.socket, tcp: socket.socket) -> None:
        """Start answering on two bound sockets; they are closed with the server."""
        asyncio.get_running_loop().add_reader(udp, self._receive, udp)
        self._udp = udp
        try:
            self._tcp = await asyncio.start_server(
                self._accept, sock=tcp, backlog=BACKLOG, start_serving=False
            )
            await self._tcp.start_serving()
        except BaseException:
            self.close()
            raise

    async def drain(self) -> None:
        """Leave new queries to another process that has the sockets, and finish the others."""
        self.release()
        self._stop_listening()
        if unfinished := self._connections | self._forwarded:
            await asyncio.wait(unfinished, timeout=DRAIN_SECONDS)

    def _stop_listening(self) -> None:
        if self._udp is not None and not self._closed:
            asyncio.get_running_loop().remove_reader(self._udp)
        if self._tcp is not None:
            self._tcp.close()

    def close(self) -> None:
        self._stop_listening()
        self._closed = True
        self._held = None
        if self._udp is not None:
            self._udp.close()
        for task in self._connections | self._forwarded:
            task.cancel()
        self.forget_bypass()
        self._pool.close()

    def _receive(self, udp: socket.socket) -> None:
        work = 0
        with suppress(OSError):  # no more queries
            while work < MAX_BATCH:
                data, client = udp.recvfrom(MAX_MESSAGE)
                work += self._handle(data, partial(_send, udp, client), tcp=False)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._closed or len(self._connections) >= MAX_CONNECTIONS:
            writer.transport.abort()
            return
        task = self._group.create_task(self._serve_connection(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        loop = asyncio.get_running_loop()
        pipeline = asyncio.Semaphore(MAX_PIPELINED)

        def reply(message: bytes) -> None:
            pipeline.release()
            if message and not writer.is_closing():
                writer.write(len(message).to_bytes(2, "big") + message)

        try:
            async with asyncio.timeout(IDLE) as idle:
                with suppress(asyncio.IncompleteReadError):  # the client has no more queries
                    while True:
                        length = int.from_bytes(await reader.readexactly(2), "big")
                        data = await reader.readexactly(length)
                        idle.reschedule(loop.time() + IDLE)
                        await pipeline.acquire()
                        async with self._tcp_turn:  # Handle one query at a time across connections.
                            # Not called here: an exception would end the servers of all containers.
                            loop.call_soon(partial(self._handle, data, reply, tcp=True))
                            await asyncio.sleep(0)
                        await writer.drain()
                for _ in range(MAX_PIPELINED):  # until every query is answered
                    await pipeline.acquire()
                writer.close()
                await writer.wait_closed()
        except (TimeoutError, OSError):
            pass  # the client is idle, does not read its answers, or is gone
        finally:
            writer.transport.abort()

    def _handle(self, data: bytes, reply: Reply, *, tcp: bool) -> int:
        """Handle a raw query, and return the share of :data:`MAX_BATCH` used.

        ``reply`` is called with the answer, now or later, or with empty bytes if there is none.
        """
        if self._held is not None:
            self._hold(self._held, partial(self._handle, data, reply, tcp=tcp))
            return 1
        if self._version != self._names.version:
            self._version = self._names.version
            self._prepared.clear()
        prepared = self._prepared.get(data, tcp=tcp)
        if prepared is None:
            return self._handle_new(data, reply, tcp=tcp)
        needs_admission = self.admit is not None and prepared.is_cached
        if prepared.header and self._clock() < prepared.expires and not needs_admission:
            reply(prepared.reply(data, self._rng))
            return len(prepared.records) or 1
        if prepared.expires is NO_SUCH_NAME:
            reply(prepared.reply(data, self._rng))
            self._note(self._unknown, prepared.name, data)
            return 1
        return self._start_forwarding(prepared.query(data), reply, tcp=tcp)

    def _handle_new(self, data: bytes, reply: Reply, *, tcp: bool) -> int:
        try:
            query = messages.parse_query_untrusted(data)
        except messages.BadQueryError as error:
            reply(error.reply)
            return MAX_BATCH
        local = answer(
            query,
            self._names,
            self._networks,
            self._rng,
            MAX_MESSAGE if tcp else query.udp_limit,
            links=self._links,
            service_id=self._service_id,
            forward_labels=self._forwards_labels,
        )
        if local is not None and self._is_final(local):
            if local.records is not None:
                self._prepared.put(query, local.reply, local.records, tcp=tcp)
            reply(local.reply)
            if local.reply[3] & 0xF == dns.rcode.NXDOMAIN:
                self._note(self._unknown, query.name, data)
            return MAX_BATCH
        if local is not None and local.precedence is not Precedence.WITHOUT_UPSTREAM:
            self._start_forwarding(query, reply, local, tcp=tcp)
            return MAX_BATCH
        self._prepared.put(query, None, tcp=tcp)
        cost = self._start_forwarding(query, reply, tcp=tcp)
        return MAX_BATCH if query.is_parsed else cost

    def _is_final(self, local: LocalAnswer) -> bool:
        """Return whether none of the container's other name servers can have a better answer."""
        if local.precedence is None:
            return True
        if local.precedence is Precedence.AFTER_ENGINE:
            return self._engine is None or self._bypass is not None
        return not self._upstreams

    def _start_forwarding(
        self, query: Query, reply: Reply, local: LocalAnswer | None = None, *, tcp: bool
    ) -> int:
        """Forward a query in the background, and return the share of :data:`MAX_BATCH` used.

        The ``local`` answer is sent unless the other servers have a better one.
        """
        limit = MAX_MESSAGE if tcp else query.udp_limit
        if not self._upstreams:
            reply(messages.reply_code(query, dns.rcode.SERVFAIL, limit))
            self._note(self._unknown, query.name, query.data)
            return MAX_BATCH  # building a reply with dnspython is expensive
        known = self._prepared.get(query.data, tcp=tcp)
        task = self._group.create_task(self._forward(query, known, local, reply, tcp=tcp))
        self._forwarded.add(task)
        task.add_done_callback(self._forwarded.discard)
        # Beyond the quota, a refusal may have to be built, which is expensive.
        return FORWARD_COST if len(self._forwarded) <= MAX_FORWARDED else MAX_BATCH

    async def _forward(
        self,
        query: Query,
        known: Prepared | None,
        local: LocalAnswer | None,
        reply: Reply,
        *,
        tcp: bool,
    ) -> None:
        limit = MAX_MESSAGE if tcp else query.udp_limit
        if local is not None and local.precedence is Precedence.AFTER_ENGINE:
            # The engine would pass the name on to outside servers, so ask it only if necessary.
            self._start_bypass_lookup()
            if self._bypass_lookup is not None:
                await asyncio.wait([self._bypass_lookup], timeout=LABEL_SECONDS)
            if self._is_final(local):
                reply(local.reply)
                return
        try:
            message = await self._resolve(query, known, limit, tcp=tcp)
        except OverloadedError:
            message = messages.reply_code(query, dns.rcode.REFUSED, limit)
        except UnavailableError:
            code = dns.rcode.NXDOMAIN if is_label(query.name) else dns.rcode.SERVFAIL
            message = messages.reply_code(query, code, limit)
            is_outside = code == dns.rcode.SERVFAIL and local is None
            if is_outside and query.type_and_class[0] == dns.rdatatype.A:
                self._note(self._unanswered, query.name, query.data)
        if local is not None and not self._is_better(query, message, local):
            message = local.reply
        reply(relay.truncate(message, query, limit))
        if message[3] & 0xF:
            self._note(self._unknown, query.name, query.data)

    def _is_better(self, query: Query, message: bytes, local: LocalAnswer) -> bool:
        """Return whether a forwarded query's reply takes the place of the local answer."""
        is_from_engine = local.precedence is Precedence.AFTER_ENGINE
        if is_from_engine and has_overlay_address(message, self._names, self._networks):
            return False
        return overrides(query, message)

    async def _resolve(
        self, query: Query, known: Prepared | None, limit: int, *, tcp: bool
    ) -> bytes:
        """Return a cached or fresh upstream reply, after allowing it in the outbound rules."""
        async with self._quota, self._forwarder.quota:
            has_engine = self._engine is not None
            if known and known.header and self._clock() < known.expires:
                message = known.reply(query.data, self._rng)
            else:
                seconds = LABEL_SECONDS if is_label(query.name) else None
                upstreams = self._upstreams_for(query)
                of_engine = self._engine in upstreams
                message = await self._forwarder.ask(
                    query, upstreams, tcp=tcp, pool=self._pool, seconds=seconds
                )
                if self._unanswered and seconds is None:  # An engine answers labels itself.
                    self._unanswered.clear()
                # The entry is gone if names or servers have changed meanwhile.
                is_current = known and self._prepared.get(query.data, tcp=tcp) is known
                if is_current and len(message) <= limit:
                    now = self._clock()
                    self._prepared.cache(query, message, now, tcp=tcp, of_engine=of_engine)
            admit = None if has_engine else self.admit  # A container can forge engine replies.
            if admit and not await admit(messages.parse_answer_untrusted(message, query)):
                return messages.reply_code(query, dns.rcode.SERVFAIL, limit)
            return message

    def _note(self, failures: FailedNames, name: str, data: bytes) -> None:
        if int.from_bytes(data[:2]) != TEST_QUERY_ID and not name.endswith(".arpa"):
            failures.note(name, self._clock())

    def unknown_names(self) -> tuple[UnknownName, ...]:
        """Return the names that have recently failed, and are not known to resolve by now."""
        now = self._clock()
        failed = dict(self._unknown.recent(now))
        for name, when in self._prepared.resolved() if failed else ():
            failed.pop(name, None)
            for prefix in _prefixes(name):  # The resolver went on to one of its search domains.
                if prefix in failed and abs(when - failed[prefix].last) <= MAX_CACHE_SECONDS + 1:
                    del failed[prefix]
        return tuple(
            UnknownName(
                name=name,
                age=now - failure.last,
                former_owner=self._names.former_owner(self._networks, name),
            )
            for name, failure in failed.items()
            if not self._names.find(self._networks, name, self._links, self._service_id)
        )

    def outage(self) -> NameServerOutage | None:
        """Return the upstream servers that have recently failed, and have not answered since."""
        now = self._clock()
        servers = [it for it in self._direct or self._upstreams if not it.is_engine]
        failures = [it for name, it in self._unanswered.recent(now) if self._is_outside(name)]
        if sum(failure.lookups for failure in failures) >= MIN_UNANSWERED:
            last = max(failure.last for failure in failures)
            return NameServerOutage(servers=tuple(it.host for it in servers), age=now - last)
        misses = {it.host: self._forwarder.last_miss(it) for it in servers[:-1]}
        ages = {host: now - last for host, last in misses.items() if last is not None}
        if ages and min(ages.values()) < RECENT_SECONDS:
            return NameServerOutage(servers=tuple(ages), age=min(ages.values()), has_fallback=True)
        return None

    def _is_outside(self, name: str) -> bool:
        """Return whether a name is neither in the swarm nor a search domain's expansion."""
        is_expansion = any(prefix in self._unknown for prefix in _prefixes(name))
        return not is_expansion and not self._names.is_on(self._networks, name)


def _prefixes(name: str) -> Iterator[str]:
    """Yield the names that a search domain may have expanded to this one."""
    return (name[:end] for end, character in enumerate(name) if character == ".")


def _send(udp: socket.socket, client: tuple[str, int], message: bytes) -> None:
    try:
        if message:
            udp.sendto(message, client)
    except OSError:
        pass  # no room in the socket: the client will ask again
