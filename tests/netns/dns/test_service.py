"""What a container gets from 127.0.0.11:53, with real sockets and network namespaces."""

from __future__ import annotations

import asyncio
import os
import random
import resource
import signal
import socket
import struct
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TypeVar
from unittest import mock

import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rrset
import pytest
import uvloop
from support.waiting import until

from agent.dns import redirect, server
from agent.dns.names import NameRecord, NameTable
from agent.dns.service import DnsService
from agent.keeper import keeper
from agent.keeper.protocol import DNS, Held
from agent.linux import conntrack
from agent.linux.descriptors import FIRST_HIGH
from agent.linux.rtnetlink import loopback_up
from swarm.errors import HostError, InvalidArgumentError, NotFoundError, PreconditionError
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables

T = TypeVar("T")


def make_names() -> NameTable:
    names = NameTable()
    names.set_network("n1", "backend")
    names.set_network("n2", "frontend")
    for network, number in (("n1", 1), ("n2", 2)):
        record = NameRecord(name="db", addresses=(ip_address(f"10.0.{number}.9"),))
        names.put(network, "e1", record)
    for number in range(200):
        record = NameRecord(
            name=f"web.{number}",
            addresses=(ip_address((10 << 24) + (9 << 16) + number),),
            service_name="web",
            service_id="s1",
        )
        names.put("n1", f"w{number}", record)
    return names


@asynccontextmanager
async def running(names: NameTable | None = None, **options) -> AsyncIterator[DnsService]:
    service = DnsService(names or make_names(), rng=random.Random(3), **options)
    task = asyncio.ensure_future(service.run())
    await service.ready.wait()
    try:
        yield service
    finally:
        task.cancel()
        await asyncio.wait([task])
        await asyncio.sleep(0.01)  # transports close on the loop's next turns


async def inside(netns: str, work: Callable[[], T]) -> T:
    def enter() -> T:
        with in_netns(netns):
            return work()

    return await asyncio.to_thread(enter)


async def ask(
    netns: str, name: str, kind: str = "A", *, tcp: bool = False, server: str = "127.0.0.11"
) -> dns.message.Message:
    query = dns.message.make_query(name, kind)
    send = dns.query.tcp if tcp else dns.query.udp
    return await inside(netns, lambda: send(query, server, timeout=5))


def texts(reply: dns.message.Message) -> list[str]:
    return sorted(str(record) for rrset in reply.answer for record in rrset)


def ports(netns: str) -> list[int] | None:
    with in_netns(netns), Nftables() as nft:
        return (
            redirect._ports(listing) if (listing := nft.list_table("ip", "overswarm_dns")) else None
        )


@pytest.mark.parametrize("tcp", [False, True])
async def test_a_container_resolves_names(netns: str, tcp: bool) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1", "n2"))
        assert texts(await ask(netns, "db", tcp=tcp)) == ["10.0.1.9"]
        assert texts(await ask(netns, "DB.Frontend", tcp=tcp)) == ["10.0.2.9"]
        assert texts(await ask(netns, "9.1.0.10.in-addr.arpa", "PTR", tcp=tcp)) == ["db.backend."]
        assert (await ask(netns, "nosuch", tcp=tcp)).rcode() == dns.rcode.NXDOMAIN


async def test_the_same_answers_come_in_place_of_other_servers(netns: str) -> None:
    """Musl uses the first reply from any name server, so each must know all attached networks."""
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",), replaces=("127.0.0.53", "127.0.0.54"))
        for address in ("127.0.0.11", "127.0.0.53", "127.0.0.54"):
            for tcp in (False, True):
                assert texts(await ask(netns, "db", tcp=tcp, server=address)) == ["10.0.1.9"]


async def test_sockets_of_containers_have_high_descriptors(new_netns: Callable[[], str]) -> None:
    """Sockets for thousands of containers do not take the reserved descriptors."""
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < 2 * FIRST_HIGH:
        pytest.skip("this process may not open 2048 files")
    async with running() as service:
        before = _listening()
        for number in range(3):
            await service.serve(str(number), new_netns(), networks=("n1",))
        sockets = _listening() - before
        assert len(sockets) == 6
        assert min(sockets) >= FIRST_HIGH


def _listening() -> set[int]:
    numbers = [int(each.name) for each in Path("/proc/self/fd").iterdir()]
    return {number for number in numbers if _listens(number)}


def _listens(number: int) -> bool:
    """Tell whether a descriptor is a socket at the address of name services."""
    try:
        with socket.socket(fileno=os.dup(number)) as copy:
            return copy.family is socket.AF_INET and copy.getsockname()[0] == redirect.ADDRESS
    except OSError:
        return False


async def test_a_long_answer_is_truncated_over_udp_only(netns: str) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        assert (await ask(netns, "tasks.web")).flags & dns.flags.TC
        assert len(texts(await ask(netns, "tasks.web", tcp=True))) == 200


async def test_a_change_of_networks_takes_effect_at_once(netns: str) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        before = ports(netns)
        await service.serve("c1", netns, networks=("n2",))
        assert ports(netns) == before
        assert texts(await ask(netns, "db")) == ["10.0.2.9"]


async def test_containers_resolve_names_on_their_own_networks(new_netns: Callable[[], str]) -> None:
    one, two = new_netns(), new_netns()
    async with running() as service:
        await service.serve("c1", one, networks=("n1",))
        await service.serve("c2", two, networks=("n2",))
        assert texts(await ask(one, "db")) == ["10.0.1.9"]
        assert texts(await ask(two, "db")) == ["10.0.2.9"]


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
@pytest.mark.parametrize("address", ["0.0.0.0", "127.0.0.1"])
async def test_a_container_can_run_its_own_server_on_port_53(
    netns: str, kind: socket.SocketKind, address: str
) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))

        def bind() -> socket.socket:
            own = socket.socket(socket.AF_INET, kind)
            own.bind((address, 53))
            return own

        with await inside(netns, bind) as own:
            own.settimeout(5)
            if kind == socket.SOCK_DGRAM:

                def send() -> None:
                    with socket.socket(socket.AF_INET, kind) as client:
                        client.sendto(b"for the container's own server", ("127.0.0.1", 53))

                await inside(netns, send)
                assert own.recv(100) == b"for the container's own server"
            assert texts(await ask(netns, "db")) == ["10.0.1.9"]
            assert texts(await ask(netns, "db", tcp=True)) == ["10.0.1.9"]


def open_client(netns, server="127.0.0.11"):
    """Return a socket that sends all its queries from one port, as nginx's resolver does."""
    with in_netns(netns):
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.settimeout(5)
    made.connect((server, 53))
    return made


async def ask_for_db(client):
    client.send(dns.message.make_query("db", "A").to_wire())
    return texts(dns.message.from_wire(await asyncio.to_thread(client.recv, 512)))


async def test_clients_with_an_open_socket_survive_a_restart(netns: str) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        before = ports(netns)
        resolver = open_client(netns)
        assert await ask_for_db(resolver) == ["10.0.1.9"]
    with resolver:
        async with running() as service:
            await service.serve("c1", netns, networks=("n2",))
            assert ports(netns) == before
            assert await ask_for_db(resolver) == ["10.0.2.9"]


@pytest.mark.parametrize("address", ["127.0.0.11", "127.0.0.53"])
async def test_an_open_socket_follows_a_container_that_leaves_and_returns(netns, address):
    with in_netns(netns), Nftables() as nft:
        loopback_up()
        engine = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        engine.settimeout(5)
        engine.bind(("127.0.0.11", 5353))
        nft.run(
            "table ip engine { chain output { type nat hook output priority -100; "
            "udp dport 53 dnat to 127.0.0.11:5353; }; }"
        )
    with engine, open_client(netns, address) as resolver:
        async with running() as service:
            for network, answer in (("n1", "10.0.1.9"), ("n2", "10.0.2.9")):
                resolver.send(b"for the engine")
                assert engine.recv(100) == b"for the engine"
                await service.serve("c1", netns, networks=(network,), replaces=("127.0.0.53",))
                assert await ask_for_db(resolver) == [answer]
                await service.stop("c1")


async def test_an_open_socket_follows_a_server_that_has_lost_its_port(netns):
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        resolver = open_client(netns)
        assert await ask_for_db(resolver) == ["10.0.1.9"]
    with resolver, await inside(netns, lambda: socket.socket(type=socket.SOCK_DGRAM)) as taker:
        taker.bind(("127.0.0.11", ports(netns)[0]))
        async with running() as service:
            await service.serve("c1", netns, networks=("n2",))
            assert await ask_for_db(resolver) == ["10.0.2.9"]


def test_only_a_change_of_the_redirect_forgets_clients_and_only_those_of_its_servers(netns):
    def tracked():
        entries = conntrack.find([socket.inet_aton("127.0.0.11")])
        return {(it.protocol, socket.inet_ntoa(it.destination), it.port) for it in entries}

    queries = {(17, "127.0.0.11", 53), (17, "127.0.0.53", 53)}
    others = {(17, "127.0.0.11", 54), (17, "127.0.0.12", 53), (6, "127.0.0.11", 53)}

    def send():
        for protocol, address, port in queries | others:
            kind = socket.SOCK_DGRAM if protocol == 17 else socket.SOCK_STREAM
            with socket.socket(type=kind) as client:
                client.bind(("127.0.0.11", 0))  # So every entry contains a server's address.
                client.connect((address, port))
                client.send(b"x")

    with in_netns(netns), Nftables() as nft:
        loopback_up()
        # The kernel tracks connections only while a rule needs that.
        nft.run("table ip own { chain c { type filter hook output priority 0; ct mark 1; }; }")
        with socket.create_server(("127.0.0.11", 53)):
            send()
        assert tracked() == queries | others
        udp, tcp, _ = redirect.open_sockets(netns, ["127.0.0.53"])
        with udp, tcp:
            assert tracked() == others
            tcp.listen()
            send()
            redirect.open_sockets(netns, ["127.0.0.53"], (udp, tcp))
            assert tracked() == queries | others
            redirect.remove(netns)
            assert tracked() == others


async def test_a_kernel_without_conntrack_netlink_still_gets_a_server(netns):
    with mock.patch.object(conntrack, "find", side_effect=HostError("not supported")):
        async with running() as service:
            await service.serve("c1", netns, networks=("n1",))
            assert texts(await ask(netns, "db")) == ["10.0.1.9"]


@pytest.mark.parametrize("is_intact", [True, False])
async def test_inherited_sockets_are_served_before_their_redirect_is_checked(
    netns, tmp_path, is_intact
):
    previous = keeper.SocketKeeper(tmp_path)
    sockets = redirect.open_sockets(netns)[:2]
    previous.inherited[DNS]["c1"] = Held(DNS, "c1", netns, ((), ()), sockets)
    async with running(keeper=previous) as service:
        with mock.patch.object(redirect, "open_sockets", wraps=redirect.open_sockets) as entered:
            await service.serve("c1", netns, networks=("n1",))
            assert texts(await ask(netns, "db")) == ["10.0.1.9"]
            assert not entered.called
        if not is_intact:
            redirect.remove(netns)
        await service.serve("c1", netns, networks=("n2",))
        assert (sockets[0].fileno() >= 0) is is_intact
        for tcp in (False, True):
            assert texts(await ask(netns, "db", tcp=tcp)) == ["10.0.2.9"]


def _open_and_close(netns: str, *others: str) -> None:
    for sock in redirect.open_sockets(netns, others)[:2]:
        sock.close()


def test_an_intact_redirect_is_only_read(new_netns: Callable[[], str]) -> None:
    first, second = new_netns(), new_netns()
    for netns in (first, second, first):
        _open_and_close(netns)
    with mock.patch.object(Nftables, "_run", autospec=True, side_effect=Nftables._run) as calls:
        _open_and_close(second)
    assert [call.args[1] for call in calls.mock_calls] == ["list table ip overswarm_dns"]


def test_a_redirect_that_differs_is_replaced(netns: str) -> None:
    table = "ip overswarm_dns"
    _open_and_close(netns)
    with in_netns(netns), Nftables() as nft:
        intact = nft.script(table)
        for right, wrong in (
            ("dnat to 127.0.0.11", "dnat to 127.0.0.12"),
            ("udp dport 53", "udp dport 54"),
            ("policy accept", "policy drop"),
            ("meta mark", "accept; meta mark"),
        ):
            assert right in intact
            nft.run(f"delete table {table}\n{intact.replace(right, wrong)}")
            _open_and_close(netns)
            assert nft.script(table) == intact
        _open_and_close(netns, "127.0.0.53")
        assert "127.0.0.53" in nft.script(table)


async def test_other_ports_are_used_if_the_old_ones_are_taken(netns: str) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        before = ports(netns)
    assert before is not None

    def squat() -> socket.socket:
        thief = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        thief.bind(("127.0.0.11", before[0]))
        return thief

    with await inside(netns, squat):
        async with running() as service:
            await service.serve("c1", netns, networks=("n1",))
            after = ports(netns)
            assert after is not None
            assert after[0] != before[0]
            assert texts(await ask(netns, "db")) == ["10.0.1.9"]


async def test_another_namespace_gets_a_new_server(new_netns: Callable[[], str]) -> None:
    one, two = new_netns(), new_netns()
    async with running() as service:
        await service.serve("c1", one, networks=("n1",))
        await service.serve("c1", two, networks=("n1",))
        assert texts(await ask(two, "db")) == ["10.0.1.9"]
        assert len(service._served) == 1


async def test_stop_removes_the_table_and_closes_the_sockets(netns: str) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        await service.stop("c1")
        await service.stop("c1")
        await asyncio.sleep(0.01)
        assert await inside(netns, lambda: Nftables().query("list tables")) == []

        def sockets() -> int:
            lines = 0
            for name in ("udp", "tcp"):
                lines += Path(f"/proc/thread-self/net/{name}").read_text().count("0B00007F")
            return lines

        assert await inside(netns, sockets) == 0
        assert not service._locks


async def test_stop_after_the_namespace_is_gone() -> None:
    holder = await asyncio.create_subprocess_exec(
        "unshare", "-n", "sh", "-c", "echo up; exec cat", stdin=-1, stdout=-1
    )
    assert holder.stdout is not None
    await holder.stdout.readline()
    async with running() as service:
        await service.serve("c1", f"/proc/{holder.pid}/ns/net", networks=("n1",))
        await holder.communicate(b"")
        await service.stop("c1")


async def test_invalid_arguments_are_rejected(netns: str) -> None:
    async with running() as service:
        with pytest.raises(InvalidArgumentError):
            await service.serve("c1", netns, networks=(), upstreams=("nonsense",))
        with pytest.raises(NotFoundError):
            await service.serve("c1", "/proc/0/ns/net", networks=())
        assert not service._served
    with pytest.raises(PreconditionError):
        await service.serve("c1", netns, networks=())


class Upstream(asyncio.DatagramProtocol):
    """A server in the daemon's namespace that knows example.org."""

    def __init__(self) -> None:
        self.silent = False
        self.asked: list[str] = []
        self.clients: set[tuple[str, int]] = set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: asyncio.DatagramTransport = transport  # type: ignore[assignment]

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        query = dns.message.from_wire(data)
        self.asked.append(query.question[0].name.to_text())
        self.clients.add(addr)
        if self.silent:
            return
        response = dns.message.make_response(query)
        response.answer.append(dns.rrset.from_text("example.org.", 60, "IN", "A", "192.0.2.80"))
        self.transport.sendto(response.to_wire(), addr)


@asynccontextmanager
async def upstream() -> AsyncIterator[tuple[Upstream, str]]:
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.create_datagram_endpoint(Upstream, local_addr=("127.0.0.1", 0))
    try:
        yield protocol, f"127.0.0.1:{transport.get_extra_info('sockname')[1]}"
    finally:
        transport.abort()


@pytest.mark.long
async def test_a_stopping_daemon_answers_until_its_keeper_does(netns, tmp_path, monkeypatch):
    monkeypatch.setattr(keeper, "START_SECONDS", 600)
    monkeypatch.setattr(server, "DRAIN_SECONDS", 600)
    sockets = keeper.SocketKeeper(tmp_path)
    service = DnsService(make_names(), rng=random.Random(3), keeper=sockets)
    admissions = asyncio.Queue()

    async def admit(_answer):
        """Keep a forwarded query in progress until the test sets its event."""
        admissions.put_nowait(released := asyncio.Event())
        return await released.wait()

    async def resolve(name):
        query = dns.message.make_query(name, "A")
        return texts(await inside(netns, lambda: dns.query.udp(query, "127.0.0.11", timeout=60)))

    async with upstream() as (_, address), asyncio.TaskGroup() as group, AsyncExitStack() as stack:
        stack.callback(sockets.stop)
        daemon = group.create_task(service.run())
        await service.ready.wait()
        await service.serve("c1", netns, networks=("n1",), upstreams=(address,), admit=admit)
        service.restored()
        sockets._process.send_signal(signal.SIGSTOP)  # a keeper that is slow to start
        daemon.cancel()
        await until(lambda: not service.ready.is_set())
        assert await resolve("db") == ["10.0.1.9"]

        in_progress = group.create_task(resolve("example.org"))
        released = await admissions.get()
        sockets._process.send_signal(signal.SIGCONT)
        await until(lambda: not service._served["c1"].server._tcp.is_serving())
        assert await resolve("example.org") == ["192.0.2.80"], "the keeper admits everything"
        released.set()
        assert await in_progress == ["192.0.2.80"]
        await asyncio.wait([daemon])


async def test_other_names_are_forwarded_from_the_hosts_namespace(netns: str) -> None:
    async with upstream() as (peer, address), running() as service:
        await service.serve("c1", netns, networks=("n1",), upstreams=(address,))
        assert texts(await ask(netns, "example.org")) == ["192.0.2.80"]
        assert (await ask(netns, "secret-name")).rcode() == dns.rcode.NXDOMAIN
        assert texts(await ask(netns, "db")) == ["10.0.1.9"]
        assert peer.asked == ["example.org."]


async def test_unknown_names_are_for_the_engines_own_server(
    netns: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker redirects 127.0.0.11:53 to its own server, in a chain that runs after ours."""
    loop = asyncio.get_running_loop()

    def engine_socket() -> socket.socket:
        loopback_up()
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.setblocking(False)
        sock.bind(("127.0.0.11", 0))
        with Nftables() as nft:
            nft.run(
                "add table ip nat\n"
                "flush table ip nat\n"
                "add chain ip nat output { type nat hook output priority -100; }\n"
                "add rule ip nat output ip daddr 127.0.0.11 udp dport 53 "
                f"dnat to 127.0.0.11:{sock.getsockname()[1]}"
            )
        return sock

    monkeypatch.setattr(server, "LABEL_SECONDS", 20)
    sock = await inside(netns, engine_socket)
    transport, engine = await loop.create_datagram_endpoint(Upstream, sock=sock)
    try:
        async with running() as service:
            await service.serve("c1", netns, networks=("n1",), upstreams=("127.0.0.11",))
            assert texts(await ask(netns, "db")) == ["10.0.1.9"]
            assert texts(await ask(netns, "example.org")) == ["192.0.2.80"]
            assert (await ask(netns, "theirs")).answer
            assert len(engine.clients) == 1  # the socket is used again
            restarted, before = await inside(netns, engine_socket), transport
            transport, _ = await loop.create_datagram_endpoint(lambda: engine, sock=restarted)
            before.abort()
            assert (await ask(netns, "again")).answer
            engine.silent = True
            with monkeypatch.context() as patched:
                patched.setattr(server, "LABEL_SECONDS", 1)
                assert (await ask(netns, "nosuch")).rcode() == dns.rcode.NXDOMAIN
            assert engine.asked == ["example.org.", "theirs.", "again.", "nosuch."]
            engine.silent = False
            assert (await ask(netns, "last")).answer
        sockets = await inside(netns, Path("/proc/thread-self/net/udp").read_text)
        assert len(sockets.splitlines()) == 2  # a heading, and the engine's
    finally:
        transport.abort()


async def test_other_names_fail_without_upstreams(netns: str) -> None:
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        assert (await ask(netns, "example.org")).rcode() == dns.rcode.SERVFAIL


@pytest.mark.parametrize("zone", ["lo", "1"])
def test_a_link_local_server_is_asked_on_its_interface(netns: str, zone: str) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        query = dns.message.from_wire((await reader.read(512))[2:])
        writer.write(dns.message.make_response(query).to_wire(prepend_length=True))
        writer.close()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        udp, _ = await loop.create_datagram_endpoint(Upstream, local_addr=("::", 53))
        async with await asyncio.start_server(echo, "::", 53), running() as service:
            await service.serve("c1", netns, networks=(), upstreams=(f"fe80::1%{zone}",))
            assert texts(await ask(netns, "example.org")) == ["192.0.2.80"]
            assert (await ask(netns, "example.org", tcp=True)).rcode() == dns.rcode.NOERROR
        udp.abort()

    def on_host() -> None:
        with in_netns(netns):
            loopback_up()
            subprocess.run(["ip", "address", "add", "fe80::1/64", "dev", "lo", "nodad"], check=True)
            uvloop.run(main())

    with ThreadPoolExecutor(1) as pool:
        pool.submit(on_host).result()


async def test_a_burst_of_queries_waits_while_the_loop_is_busy(netns: str) -> None:
    count = 1000  # the kernel's ordinary buffer holds about 280

    def burst() -> socket.socket:
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        client.setsockopt(socket.SOL_SOCKET, 33, 1 << 21)
        client.connect(("127.0.0.11", 53))
        for number in range(count):
            client.send(dns.message.make_query("db", "A", id=number).to_wire())
        return client

    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        with ThreadPoolExecutor(1) as pool:

            def enter() -> socket.socket:
                with in_netns(netns):
                    return burst()

            client = pool.submit(enter).result()  # the loop stands still meanwhile
        client.settimeout(5)
        with client:
            replies = await asyncio.to_thread(lambda: [client.recv(512) for _ in range(count)])
    assert {dns.message.from_wire(reply).id for reply in replies} == set(range(count))


@pytest.mark.parametrize("tcp", [False, True])
async def test_a_flood_takes_turns_with_other_containers_and_the_loop(
    new_netns: Callable[[], str], monkeypatch: pytest.MonkeyPatch, tcp: bool
) -> None:
    """Each turn of the event loop is a chance for a heartbeat."""
    count, handled, turn = 320, [], 0
    handle, loop = server.Server._handle, asyncio.get_running_loop()

    def counting(self: server.Server, data: bytes, *args: object, **more: bool) -> int:
        handled.append((turn, data))
        return handle(self, data, *args, **more)

    def send(stack: ExitStack, netns: str, data: bytes, times: int, *, tcp: bool) -> None:
        with in_netns(netns):
            kind = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
            client = stack.enter_context(socket.socket(socket.AF_INET, kind))
        client.connect(("127.0.0.11", 53))
        for _ in range(times):
            client.send(len(data).to_bytes(2, "big") + data if tcp else data)

    monkeypatch.setattr(server.Server, "_handle", counting)
    flood, other = (dns.message.make_query("db", "A", id=number).to_wire() for number in (1, 2))
    loud, quiet = new_netns(), new_netns()
    async with running() as service:
        await service.serve("loud", loud, networks=("n1",))
        await service.serve("quiet", quiet, networks=("n1",))
        with ExitStack() as stack:  # the loop stands still until all queries wait
            for _ in range(10):
                send(stack, loud, flood, count // 10, tcp=tcp)
            send(stack, quiet, other, 1, tcp=False)
            deadline = loop.time() + 60
            while len(handled) <= count and loop.time() < deadline:
                turn += 1
                await asyncio.sleep(0)
    assert len(handled) == count + 1
    assert [data for _, data in handled].index(other) <= server.MAX_BATCH
    per_turn = Counter(when for when, data in handled if data == flood)
    assert max(per_turn.values()) <= (1 if tcp else server.MAX_BATCH)


async def test_malformed_packets_do_not_stop_the_server(netns: str) -> None:
    rng = random.Random(11)

    def attack() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.connect(("127.0.0.11", 53))
            for _ in range(300):
                client.send(rng.randbytes(rng.randrange(0, 600)))
            client.send(b"\0" * 60000)
        for payload in (
            b"\xff\xff",
            b"\0\0" * 50,
            b"\0\x05abc",
            struct.pack(">H", 500) + b"x" * 900,
        ):
            with socket.socket() as client:
                client.connect(("127.0.0.11", 53))
                client.sendall(payload)

    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        await inside(netns, attack)
        assert texts(await ask(netns, "db")) == ["10.0.1.9"]
        assert texts(await ask(netns, "db", tcp=True)) == ["10.0.1.9"]


async def test_all_pipelined_queries_of_a_connection_are_answered(netns: str) -> None:
    count = 3 * server.MAX_PIPELINED

    def pipeline() -> set[int]:
        got = set()
        with socket.socket() as client:
            client.settimeout(5)
            client.connect(("127.0.0.11", 53))
            stream = b""
            for number in range(count):
                name = "db" if number % 2 else "example.org"
                data = dns.message.make_query(name, "A", id=number).to_wire()
                stream += struct.pack(">H", len(data)) + data
            client.sendall(stream)
            client.shutdown(socket.SHUT_WR)
            with client.makefile("rb") as replies:
                while head := replies.read(2):
                    data = replies.read(int.from_bytes(head, "big"))
                    got.add(dns.message.from_wire(data).id)
        return got

    def serve_upstream(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> Coroutine[None, None, None]:
        async def answer() -> None:
            length = int.from_bytes(await reader.readexactly(2), "big")
            query = dns.message.from_wire(await reader.readexactly(length))
            reply = dns.message.make_response(query).to_wire()
            writer.write(struct.pack(">H", len(reply)) + reply)
            await writer.drain()
            writer.close()

        return answer()

    upstream_server = await asyncio.start_server(serve_upstream, "127.0.0.1", 0)
    port = upstream_server.sockets[0].getsockname()[1]
    async with upstream_server, running() as service:
        await service.serve("c1", netns, networks=("n1",), upstreams=(f"127.0.0.1:{port}",))
        assert await inside(netns, pipeline) == set(range(count))


async def test_excess_and_idle_connections_are_closed(
    netns: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    idle = server.IDLE
    monkeypatch.setattr(server, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(server, "IDLE", 0.2)

    def connect() -> socket.socket:
        return socket.create_connection(("127.0.0.11", 53), timeout=5)

    async with running() as service, AsyncExitStack() as stack:
        await service.serve("c1", netns, networks=("n1",))
        held = [stack.enter_context(await inside(netns, connect)) for _ in range(3)]

        def end(client: socket.socket) -> bytes:
            try:
                return client.recv(1)
            except ConnectionResetError:
                return b""

        for client in held:
            assert await asyncio.to_thread(end, client) == b""
        monkeypatch.setattr(server, "IDLE", idle)
        assert texts(await ask(netns, "db", tcp=True)) == ["10.0.1.9"]


async def test_an_exception_ends_only_one_connection(
    netns: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> bytes:
        raise ZeroDivisionError

    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, found: errors.append(found))
    async with running() as service:
        await service.serve("c1", netns, networks=("n1",))
        connect = partial(socket.create_connection, ("127.0.0.11", 53), timeout=20)
        with monkeypatch.context() as patched, await inside(netns, connect) as client:
            patched.setattr(server, "answer", fail)
            await until(lambda: service._served["c1"].server._connections)
            await asyncio.sleep(0)  # the connection begins with the usual timeout
            patched.setattr(server, "IDLE", 0.2)
            dns.query.send_tcp(client, dns.message.make_query("db", "A"))
            assert await asyncio.to_thread(client.recv, 1) == b""
        assert [type(found["exception"]) for found in errors] == [ZeroDivisionError]
        assert texts(await ask(netns, "db", tcp=True)) == ["10.0.1.9"]


def test_it_works_under_uvloop(netns: str) -> None:
    async def main() -> None:
        async with running() as service:
            await service.serve("c1", netns, networks=("n1",))
            assert texts(await ask(netns, "db")) == ["10.0.1.9"]
            assert texts(await ask(netns, "db", tcp=True)) == ["10.0.1.9"]
            await service.stop("c1")

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())
