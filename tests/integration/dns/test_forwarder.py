"""Forwarding to servers that answer, refuse, stay silent or send forged replies."""

from __future__ import annotations

import asyncio
import random
import select
import socket
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing

import dns.edns
import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
import uvloop
from support.waiting import until

from agent.dns import forwarder as module
from agent.dns import transport
from agent.dns.forwarder import Forwarder
from agent.dns.messages import parse_query_untrusted
from agent.dns.transport import Upstream
from swarm.errors import InvalidArgumentError, UnavailableError

QUERY = parse_query_untrusted(dns.message.make_query("example.org", "A", id=99).to_wire())

Behaviour = Callable[[dns.message.Message], list[bytes]]


def good(address: str) -> Behaviour:
    def behave(query: dns.message.Message) -> list[bytes]:
        response = dns.message.make_response(query)
        response.answer.append(dns.rrset.from_text("example.org.", 60, "IN", "A", address))
        return [response.to_wire()]

    return behave


def code(rcode: dns.rcode.Rcode) -> Behaviour:
    def behave(query: dns.message.Message) -> list[bytes]:
        response = dns.message.make_response(query)
        response.set_rcode(rcode)
        return [response.to_wire()]

    return behave


def silent(query: dns.message.Message) -> list[bytes]:
    return []


def forging(query: dns.message.Message) -> list[bytes]:
    """Send a reply with a wrong id, garbage, and then the real reply."""
    real = good("192.0.2.7")(query)[0]
    forged = good("192.0.2.66")(query)[0]
    return [bytes([forged[0] ^ 1]) + forged[1:], b"garbage", forged[:2] + b"\x80\x00", real]


class FakeServer(asyncio.DatagramProtocol):
    def __init__(self, behave: Behaviour) -> None:
        self.behave = behave
        self.seen: list[dns.message.Message] = []
        self.arrived = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: asyncio.DatagramTransport = transport  # type: ignore[assignment]

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        query = dns.message.from_wire(data)
        self.seen.append(query)
        self.client = addr
        self.arrived.set()
        for reply in self.behave(query):
            self.transport.sendto(reply, addr)

    @property
    def upstream(self) -> Upstream:
        return Upstream("127.0.0.1", self.transport.get_extra_info("sockname")[1])


@asynccontextmanager
async def servers(*behaviours: Behaviour) -> AsyncIterator[list[FakeServer]]:
    loop = asyncio.get_running_loop()
    made: list[FakeServer] = []
    try:
        for behave in behaviours:
            server = FakeServer(behave)
            await loop.create_datagram_endpoint(lambda p=server: p, local_addr=("127.0.0.1", 0))  # type: ignore[misc]
            made.append(server)
        yield made
    finally:
        for server in made:
            server.transport.abort()
        await asyncio.sleep(0)


@pytest.fixture
def forwarder(monkeypatch: pytest.MonkeyPatch) -> Forwarder:
    """It takes no server for slow, however busy the machine is."""
    monkeypatch.setattr(module, "HEDGE", 3600.0)
    return Forwarder(rng=random.Random(5), clock=lambda: 1000.0)


def address(data: bytes) -> str:
    message = dns.message.from_wire(data)
    assert message.id == 99
    return str(message.answer[0][0])


async def test_only_the_first_server_is_asked_if_it_answers(forwarder: Forwarder) -> None:
    async with servers(good("192.0.2.1"), good("192.0.2.2")) as (one, two):
        found = await forwarder.ask(QUERY, (one.upstream, two.upstream), tcp=False)
        assert address(found) == "192.0.2.1"
        assert one.seen[0].id != 99
        assert not two.seen


@pytest.mark.parametrize(
    "fallback", [code(dns.rcode.NXDOMAIN), code(dns.rcode.NOERROR), good("192.0.2.2")]
)
async def test_a_fallback_does_not_overrule_a_slow_server(forwarder, monkeypatch, fallback):
    monkeypatch.setattr(module, "HEDGE", 0.001)
    async with servers(silent, fallback) as (one, two):
        assert await answer_late(forwarder, one, two) == "192.0.2.1"


async def answer_late(forwarder, one, two):
    """Return the address that counts if the first server replies after the second."""
    one.arrived.clear()
    two.arrived.clear()
    asking = asyncio.ensure_future(forwarder.ask(QUERY, (one.upstream, two.upstream), tcp=False))
    await one.arrived.wait()
    await two.arrived.wait()
    for _ in range(20):  # the second reply has arrived; let it take effect
        await asyncio.sleep(0)
    one.transport.sendto(good("192.0.2.1")(one.seen[-1])[0], one.client)
    return address(await asking)


async def test_a_dead_server_is_not_waited_for_until_it_is_back(monkeypatch):
    now = 1000.0
    forwarder = Forwarder(rng=random.Random(5), clock=lambda: now)
    monkeypatch.setattr(module, "HEDGE", 0.001)

    async def miss(times):
        with monkeypatch.context() as patched:
            patched.setattr(module, "PREFERRED_TIMEOUT", 0.005)
            for _ in range(times):
                reply = await forwarder.ask(QUERY, (one.upstream, two.upstream), tcp=False)
                assert address(reply) == "192.0.2.2"

    async with servers(silent, good("192.0.2.2")) as (one, two):
        for _ in range(2):  # a reply resets the count
            await miss(module.MAX_MISSES - 1)
            assert await answer_late(forwarder, one, two) == "192.0.2.1"
        await miss(module.MAX_MISSES)
        now += module.PENALTY - 1
        assert await answer_late(forwarder, one, two) == "192.0.2.2"
        now += 1
        assert await answer_late(forwarder, one, two) == "192.0.2.1"


@pytest.mark.parametrize("rcode", [dns.rcode.SERVFAIL, dns.rcode.REFUSED, dns.rcode.FORMERR])
async def test_the_next_server_is_asked_at_once_if_the_first_fails(
    forwarder: Forwarder, rcode: dns.rcode.Rcode
) -> None:
    async with servers(code(rcode), good("192.0.2.2")) as (one, two):
        found = await forwarder.ask(QUERY, (one.upstream, two.upstream), tcp=False)
        assert address(found) == "192.0.2.2"


@pytest.mark.parametrize("rcode", [dns.rcode.FORMERR, dns.rcode.NOTIMP])
@pytest.mark.parametrize("order", [[0], [0, 1], [1, 0]])
async def test_a_rejection_is_relayed_if_no_server_does_better(forwarder, rcode, order):
    async with servers(code(rcode), code(dns.rcode.SERVFAIL)) as both:
        reply = await forwarder.ask(QUERY, tuple(both[n].upstream for n in order), tcp=False)
        assert dns.message.from_wire(reply).rcode() == rcode


async def test_a_fallback_does_not_overrule_a_server_without_edns(forwarder):
    def old(query):
        return (good("192.0.2.1") if query.edns < 0 else code(dns.rcode.FORMERR))(query)

    cookie = dns.edns.GenericOption(dns.edns.COOKIE, b"c" * 8)
    asked = dns.message.make_query("example.org", "A", id=99, options=[cookie])
    query = parse_query_untrusted(asked.to_wire())
    async with servers(old, good("192.0.2.2")) as (one, two):
        reply = await forwarder.ask(query, (one.upstream, two.upstream), tcp=False)
        assert address(reply) == "192.0.2.1"
        assert [(seen.edns, len(seen.options)) for seen in one.seen] == [(0, 0), (-1, 0)]


async def test_nxdomain_is_an_answer(forwarder: Forwarder) -> None:
    async with servers(code(dns.rcode.NXDOMAIN), good("192.0.2.2")) as (one, two):
        found = await forwarder.ask(QUERY, (one.upstream, two.upstream), tcp=False)
        assert dns.message.from_wire(found).rcode() == dns.rcode.NXDOMAIN


async def test_forged_replies_are_ignored(forwarder: Forwarder) -> None:
    async with servers(forging) as (one,):
        found = await forwarder.ask(QUERY, (one.upstream,), tcp=False)
        assert address(found) == "192.0.2.7"


async def test_error_if_all_servers_fail(
    forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "DEADLINE", 0.1)
    monkeypatch.setattr(module, "HEDGE", 0.01)
    async with servers(silent, code(dns.rcode.SERVFAIL)) as (one, two):
        with pytest.raises(UnavailableError):
            await forwarder.ask(QUERY, (one.upstream, two.upstream), tcp=False)


async def test_a_closed_port_fails_at_once(forwarder: Forwarder) -> None:
    async with servers(good("192.0.2.1"), good("192.0.2.2")) as (one, two):
        dead, alive = one.upstream, two.upstream
        one.transport.abort()
        await asyncio.sleep(0)
        found = await forwarder.ask(QUERY, (dead, alive), tcp=False)
        assert address(found) == "192.0.2.2"


async def test_a_tcp_query_is_forwarded_over_tcp(forwarder: Forwarder) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        length = int.from_bytes(await reader.readexactly(2), "big")
        query = dns.message.from_wire(await reader.readexactly(length))
        reply = good("192.0.2.4")(query)[0]
        writer.write(len(reply).to_bytes(2, "big") + reply)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        found = await forwarder.ask(QUERY, (Upstream("127.0.0.1", port),), tcp=True)
    assert address(found) == "192.0.2.4"


async def test_the_number_of_remembered_failures_is_limited(forwarder: Forwarder) -> None:
    for number in range(module.MAX_REMEMBERED + 50):
        forwarder._note_miss(Upstream("127.0.0.1", number))
    assert len(forwarder._misses) == module.MAX_REMEMBERED


async def test_the_number_of_servers_is_limited(forwarder: Forwarder) -> None:
    async with servers(*[code(dns.rcode.SERVFAIL)] * (module.MAX_UPSTREAMS + 1)) as many:
        with pytest.raises(UnavailableError):
            await forwarder.ask(QUERY, tuple(server.upstream for server in many), tcp=False)
        assert [len(server.seen) for server in many] == [1] * module.MAX_UPSTREAMS + [0]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1", Upstream("192.0.2.1", 53)),
        ("192.0.2.1:5353", Upstream("192.0.2.1", 5353)),
        ("2001:db8::1", Upstream("2001:db8::1", 53)),
        ("[2001:db8::1]", Upstream("2001:db8::1", 53)),
        ("[2001:db8::1]:54", Upstream("2001:db8::1", 54)),
    ],
)
def test_parse_server_address(text: str, expected: Upstream) -> None:
    assert Upstream.parse(text) == expected


@pytest.mark.parametrize(
    "text", ["", "dns.example", "192.0.2.1:", "192.0.2.1:0", "192.0.2.1:65536", "[::1", "[::1]x"]
)
def test_invalid_server_addresses_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        Upstream.parse(text)


@pytest.mark.parametrize("event", ["duplicate", "error", "restart"])
def test_a_kept_socket_survives_what_happens_between_queries(
    forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    """With the daemon's event loop, which treats errors of sockets in its own way."""
    opened: list[socket.socket] = []
    engine = Upstream("127.0.0.11", netns="container")

    async def scenario() -> None:
        idle = transport.SocketPool()
        async with servers(good("192.0.2.1"), good("192.0.2.2")) as (old, new):
            current = old

            async def connect(_: Upstream, kind: socket.SocketKind) -> socket.socket:
                opened.append(socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK))
                opened[-1].connect(("127.0.0.1", current.upstream.port))
                return opened[-1]

            monkeypatch.setattr(transport, "_connect", connect)
            found = await forwarder.ask(QUERY, (engine,), tcp=False, pool=idle)
            assert address(found) == "192.0.2.1"
            if event == "duplicate":
                old.transport.sendto(found, opened[0].getsockname())
            else:
                # Connected elsewhere, it keeps its port and refuses our datagrams.
                descriptor = old.transport.get_extra_info("socket").fileno()
                with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_DGRAM) as moved:
                    moved.connect(("127.0.0.1", new.upstream.port))
                current = new
            if event == "error":
                opened[0].send(b"refused")
            await until(lambda: not select.select(opened, [], [], 0)[0])
            found = await forwarder.ask(QUERY, (engine,), tcp=False, pool=idle)
            assert address(found) == ("192.0.2.1" if current is old else "192.0.2.2")
            assert len(opened) == (1 if current is old else 2)
            idle.close()

    with ThreadPoolExecutor() as pool:  # which leaves the event loop of other tests alone
        pool.submit(uvloop.run, scenario()).result()
    assert all(sock.fileno() == -1 for sock in opened)


async def test_a_reused_socket_has_a_new_port_for_each_query(forwarder):
    ports = set()
    async with servers(good("192.0.2.1")) as (one,):
        with closing(transport.SocketPool()) as pool:
            for _ in range(20):
                await forwarder.ask(QUERY, (one.upstream,), tcp=False, pool=pool)
                ports.add(one.client[1])
            (channel,) = pool._idle[one.upstream]
            assert channel._socket.getsockname()[1] == 0
    assert len(ports) > 15


async def test_idle_sockets_are_limited_in_number_and_time(monkeypatch):
    monkeypatch.setattr(transport, "IDLE_SECONDS", 0)
    pool = transport.SocketPool()
    sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(transport.MAX_IDLE + 1)]
    for sock in sockets:
        pool.put(Upstream("127.0.0.1"), transport.Channel(sock))
    assert [sock.fileno() for sock in sockets].count(-1) == 1
    await until(lambda: all(sock.fileno() == -1 for sock in sockets))
