"""Which failed lookups a container's name server keeps for the doctor."""

import asyncio
import random
import socket
from contextlib import asynccontextmanager
from ipaddress import ip_address

import dns.message
import dns.query
import dns.rcode
import dns.rrset

from agent.diagnostics.connections import Place, ask_name_server
from agent.dns import forwarder
from agent.dns.failures import TEST_QUERY_ID
from agent.dns.names import NameRecord, NameTable
from agent.dns.service import MAX_ENDED, DnsService
from swarm.linux.netns import in_netns

DB = NameRecord(
    name="db.1.t1", addresses=(ip_address("10.0.1.9"),), service_name="db", service_id="s1"
)


class Upstream(asyncio.DatagramProtocol):
    """Knows the names below "test", and answers SERVFAIL while it is broken."""

    is_broken = False

    def connection_made(self, transport):
        self.transport = transport
        self.address = f"127.0.0.1:{transport.get_extra_info('sockname')[1]}"

    def datagram_received(self, data, addr):
        reply = dns.message.make_response(dns.message.from_wire(data))
        name = reply.question[0].name.to_text()
        if self.is_broken:
            reply.set_rcode(dns.rcode.SERVFAIL)
        elif name.endswith(".test."):
            reply.answer.append(dns.rrset.from_text(name, 60, "IN", "A", "192.0.2.80"))
        else:
            reply.set_rcode(dns.rcode.NXDOMAIN)
        self.transport.sendto(reply.to_wire(), addr)


class Container:
    def __init__(self, service, netns, upstream):
        self.service = service
        self.netns = netns
        self.upstream = upstream
        self.server = service._served["c1"].server
        self.now = 1000.0
        self.server._clock = service._forwarder._clock = lambda: self.now

    async def ask(self, *names, kind="A"):
        def send():
            with in_netns(self.netns):
                for name in names:
                    query = dns.message.make_query(name, kind, id=TEST_QUERY_ID + 1)
                    dns.query.udp(query, "127.0.0.11", timeout=20)

        await asyncio.to_thread(send)

    @property
    def unknown(self):
        return {it.name: it.former_owner for it in self.server.unknown_names()}


@asynccontextmanager
async def container(netns, *preferred):
    names = NameTable()
    names.set_network("n1", "back")
    service = DnsService(names, rng=random.Random(3))
    task = asyncio.ensure_future(service.run())
    loop = asyncio.get_running_loop()
    transport, upstream = await loop.create_datagram_endpoint(Upstream, local_addr=("127.0.0.1", 0))
    try:
        await service.ready.wait()
        await service.serve("c1", netns, networks=("n1",), upstreams=(*preferred, upstream.address))
        yield Container(service, netns, upstream)
    finally:
        transport.abort()
        task.cancel()
        await asyncio.wait([task])
        await asyncio.sleep(0.01)  # transports close on the loop's next turns


async def test_a_failed_name_is_kept_until_it_resolves_or_is_old(netns):
    async with container(netns) as client:
        await client.ask("db", "cache", "db.front", "www.test")
        await client.ask("9.9.9.9.in-addr.arpa", kind="PTR")
        await ask_name_server(Place(netns=netns), "traced")
        assert client.unknown == {"db": "", "cache": "", "db.front": ""}
        client.now += 200
        await client.ask("cache")  # This reply is a prepared one.
        client.service.names.put("n1", "e1", DB)
        await client.ask("db", kind="AAAA")
        assert set(client.unknown) == {"cache", "db.front"}
        client.now += 200
        assert set(client.unknown) == {"cache"}


async def test_a_name_that_has_left_has_a_former_owner(netns):
    async with container(netns) as client:
        client.service.names.put("n1", "e1", DB)
        client.service.names.remove("n1", "e1")
        await client.ask("db", "tasks.db.back", "db.1.t1")
        assert client.unknown == {"db": "db", "tasks.db.back": "db", "db.1.t1": ""}
        without_tasks = NameRecord(name="", addresses=(), service_name="db", service_id="s1")
        client.service.names.put("n1", "service", without_tasks)
        assert not any(client.unknown.values())


async def test_a_name_that_a_search_domain_has_is_no_failure(netns):
    async with container(netns) as client:
        await client.ask("api.other.test")
        client.now += 60
        await client.ask("db", "db.corp.test", "api", "web", "web.corp")
        assert set(client.unknown) == {"api", "web", "web.corp"}


async def test_an_outage_lasts_until_a_server_answers(netns):
    async with container(netns) as client:
        client.upstream.is_broken = True
        await client.ask("db", *["db.corp", "cache.back"] * 2, "www.test")
        await client.ask("www.test", kind="AAAA")
        assert client.server.outage() is None
        await client.ask("www.test")
        outage = client.server.outage()
        assert (outage.servers, outage.has_fallback) == (("127.0.0.1",), False)
        client.upstream.is_broken = False
        await client.ask("www.test")
        assert (client.server.outage(), "www.test" in client.unknown) == (None, False)


async def test_a_dead_server_before_a_working_one_is_named(netns):
    with socket.socket(type=socket.SOCK_DGRAM) as closed:
        closed.bind(("127.0.0.2", 0))
        dead = f"127.0.0.2:{closed.getsockname()[1]}"
    async with container(netns, dead) as client:
        for number in range(forwarder.REPORTED_MISSES):
            assert client.server.outage() is None
            await client.ask(f"www{number}.test")
        outage = client.server.outage()
        assert (outage.servers, outage.has_fallback) == (("127.0.0.2",), True)
        client.now += 300
        assert client.server.outage() is None


async def test_the_names_of_the_last_ended_containers_are_kept(netns):
    async with container(netns) as client:
        await client.service.stop("c1")
        for number in range(MAX_ENDED + 1):
            await client.service.serve(str(number), netns, networks=("n1",))
            await client.ask("db")
            await client.service.stop(str(number))
        failures = client.service.failures()
        assert set(failures) == {str(number + 1) for number in range(MAX_ENDED)}
        assert (failures["1"].has_ended, failures["1"].names[0].name) == (True, "db")
