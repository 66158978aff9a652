"""The cache and the queue of forwarded queries, with an upstream server on loopback."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from ipaddress import ip_address
from random import Random

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from support.waiting import until

from agent.dns import forwarder, prepared, quota, redirect, server
from agent.dns.names import ENGINE_NETWORKS, NameRecord, NameTable
from agent.linux.descriptors import allow_many

ADDRESS = "example.org. 60 IN A 192.0.2.1"
ALIAS = "example.org. 60 IN CNAME cdn.example.org."


class Node(asyncio.DatagramProtocol):
    """The servers of a node's containers, and the server that they forward to."""

    def __init__(self, group, records):
        self.group, self.records = group, records
        self.now, self.flags, self.rcode = 0.0, 0, dns.rcode.NOERROR
        self.asked, self.held, self.holds = 0, [], False
        self.containers = []
        self.names = NameTable()
        self.names.set_network("n1", "org")
        self.forwarder = forwarder.Forwarder(rng=Random(1))

    def connection_made(self, transport):
        self.transport = transport
        self.upstreams = (forwarder.Upstream(*transport.get_extra_info("sockname")),)

    def datagram_received(self, data, client):
        response = dns.message.make_response(dns.message.from_wire(data))
        response.answer += [dns.rrset.from_text(*record.split()) for record in self.records]
        response.flags |= self.flags
        response.set_rcode(self.rcode)
        self.asked += 1
        self.held.append((response.to_wire(max_size=65535), client))
        if not self.holds:
            self.release()

    def release(self):
        self.holds = False
        while self.held:
            self.transport.sendto(*self.held.pop())

    def container(self, admit=None):
        container = server.Server(
            names=self.names,
            networks=("n1",),
            upstreams=self.upstreams,
            forwarder=self.forwarder,
            rng=Random(1),
            group=self.group,
            admit=admit,
            clock=lambda: self.now,
        )
        self.containers.append(container)
        return container


@asynccontextmanager
async def node_with(*records, address="127.0.0.1"):
    async with asyncio.TaskGroup() as group:
        transport, node = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: Node(group, records), local_addr=(address, 0)
        )
        try:
            yield node
        finally:
            transport.abort()
            for container in node.containers:
                container.close()


@pytest.fixture(autouse=True)
def no_deadlines(monkeypatch):
    monkeypatch.setattr(forwarder, "DEADLINE", 60)
    monkeypatch.setattr(quota, "QUEUE_SECONDS", 60)


def ask(container, name="example.org", **options):
    query, reply = dns.message.make_query(name, "A", payload=1232, **options), asyncio.Future()
    container._handle(
        query.to_wire(), lambda data: reply.set_result(dns.message.from_wire(data)), tcp=False
    )
    return reply


@pytest.mark.parametrize(("ttl", "seconds"), [(3600, prepared.MAX_CACHE_SECONDS), (5, 2), (2, 1)])
async def test_an_answer_is_cached_within_its_ttl(ttl, seconds):
    async with node_with(ALIAS, f"cdn.example.org. {ttl} IN A 192.0.2.1") as node:
        container = node.container()
        for asked in (1, 2):
            first = await ask(container)
            node.now += seconds - 0.25
            again = await ask(container, "ExAmple.org", id=7)
            assert (node.asked, again.id, str(again.question[0].name)) == (asked, 7, "ExAmple.org.")
            assert (again.answer, again.edns) == (first.answer, 0)
            assert [rrset.ttl for rrset in again.answer] == [60 - seconds, ttl - seconds]
            node.now += 0.25


@pytest.mark.parametrize(
    "reply",
    [
        {"records": []},
        {"records": [ALIAS]},
        {"records": ["example.org. 0 IN A 192.0.2.1"]},
        {"records": [f"example.org. {2**31} IN A 192.0.2.1"]},
        {"records": [f"example.org. 60 IN A 192.0.2.{n}" for n in range(100)]},  # too long
        {"flags": dns.flags.TC},
        {"rcode": dns.rcode.NXDOMAIN},
        {"rcode": dns.rcode.BADVERS},
    ],
)
async def test_other_replies_are_not_cached(reply):
    async with node_with(ADDRESS) as node:
        vars(node).update(reply)
        container = node.container()
        await ask(container)
        await ask(container)
        assert node.asked == 2


@pytest.mark.parametrize(("ttl", "asked"), [(prepared.ENGINE_TTL, 2), (60, 1)])
async def test_the_engines_own_containers_are_not_cached(ttl, asked):
    async with node_with(f"example.org. {ttl} IN A 192.0.2.1", address=redirect.ADDRESS) as node:
        container = node.container()
        await ask(container)
        await ask(container)
        container.close()
        assert node.asked == asked


@pytest.mark.parametrize(
    ("from_engine", "wanted"),
    [("172.18.0.2", {"172.18.0.2"}), ("10.0.1.2", {"10.0.1.2", "10.0.1.3"})],
)
async def test_a_link_without_a_target_gives_way_to_the_whole_overlay(from_engine, wanted):
    async with node_with(f"example.org. 600 IN A {from_engine}", address=redirect.ADDRESS) as node:
        for address in ("10.0.1.2", "10.0.1.3"):
            record = NameRecord(name="example.org", addresses=(ip_address(address),))
            node.names.put("n1", address, record)
        container = node.container()
        container.configure(("n1",), node.upstreams, {(ENGINE_NETWORKS, "example.org"): ""})
        reply = await ask(container)
        container.close()
        assert set(map(str, reply.answer[0])) == wanted


async def test_cached_addresses_take_turns():
    async with node_with(ALIAS, *(f"cdn.example.org. 9 IN A 192.0.2.{n}" for n in "123")) as node:
        container = node.container()
        firsts = {str((await ask(container)).answer[1][0]) for _ in range(30)}
        assert (len(firsts), node.asked) == (3, 1)


async def test_containers_share_no_answers():
    async with node_with(ADDRESS) as node:
        await ask(node.container())
        node.records = []
        assert not (await ask(node.container())).answer


async def test_outbound_rules_see_cached_answers():
    admitted = []

    async def admit(answer):
        admitted.append(str(answer.addresses[0][0]))
        return len(admitted) < 3

    async with node_with(ADDRESS) as node:
        container = node.container(admit)
        codes = [(await ask(container)).rcode().name for _ in range(3)]
        assert codes == ["NOERROR", "NOERROR", "SERVFAIL"]
        assert (admitted, node.asked) == (["192.0.2.1"] * 3, 1)


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("change", ["servers", "names"])
async def test_a_change_outdates_cached_and_pending_answers(change, is_late):
    async with node_with(ADDRESS) as node, node_with("example.org. 9 IN A 10.0.0.9") as other:
        container, node.holds = node.container(), is_late
        outdated = ask(container)
        await until(lambda: node.held or outdated.done())
        if change == "servers":
            container.configure(("n1",), other.upstreams)
        else:
            record = NameRecord(name="example", addresses=(ip_address("10.0.0.9"),))
            node.names.put("n1", "e1", record)
        for _ in range(2):
            assert str((await ask(container)).answer[0][0]) == "10.0.0.9"
            node.release()
            await outdated


@pytest.mark.parametrize("rcode", [dns.rcode.NOERROR, dns.rcode.NXDOMAIN, dns.rcode.SERVFAIL])
async def test_an_idle_service_has_a_domain_name_only_while_no_outside_server_does(rcode):
    vips = (ip_address("10.0.0.9"),)
    service = NameRecord(
        name="",
        addresses=(),
        service_name="shop",
        service_id="s",
        virtual_ips=vips,
        aliases=("example.org",),
        disabled=True,
        idle=True,
    )
    async with node_with(ADDRESS) as node:
        node.names.put("n1", "s", service)
        container = node.container()
        assert (str((await ask(container, "shop")).answer[0][0]), node.asked) == ("10.0.0.9", 0)
        for _ in range(2):
            assert str((await ask(container)).answer[0][0]) == "192.0.2.1"
        node.records, node.rcode = (), rcode
        for _ in range(2):
            assert str((await ask(container)).answer[0][0]) == "10.0.0.9"


async def test_a_burst_beyond_dockers_limit_is_answered():
    allow_many()
    async with node_with() as node:
        container, node.holds, replies = node.container(), True, []
        for number in range(1100):
            replies.append(ask(container, f"h{number}.test"))
            await asyncio.sleep(0)
        await until(lambda: node.asked == 1024)
        node.release()
        assert {reply.rcode().name for reply in await asyncio.gather(*replies)} == {"NOERROR"}


@pytest.mark.parametrize("limit", [(server, "MAX_FORWARDED"), (forwarder, "MAX_QUERIES")])
async def test_queries_are_refused_if_the_queue_is_full_or_stuck(monkeypatch, limit):
    monkeypatch.setattr(*limit, 2)
    async with node_with() as node:
        container = node.container()
        for accepted, seconds in ((2, 0), (2 + 2 * quota.QUEUE_FACTOR, 60)):
            monkeypatch.setattr(quota, "QUEUE_SECONDS", seconds)
            node.holds = True
            replies = [ask(container) for _ in range(accepted)]
            assert (await ask(container)).rcode() == dns.rcode.REFUSED
            node.release()
            assert {reply.rcode().name for reply in await asyncio.gather(*replies)} == {"NOERROR"}
