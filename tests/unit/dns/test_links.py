"""A container's private aliases, and the wait for them."""

import asyncio
from ipaddress import ip_address
from random import Random

import dns.message
import pytest
from support.waiting import until

from agent.dns import server as module
from agent.dns.forwarder import Forwarder
from agent.dns.names import NameRecord, NameTable

LINKS = {("red", "db"): "store", ("red", "cache"): "missing"}


@pytest.fixture
def names():
    table = NameTable()
    for network, number in (("blue", 1), ("red", 2)):
        table.set_network(network, network)
        for host, name in enumerate(("db", "store", "cache"), 2):
            address = ip_address(f"10.0.{number}.{host}")
            table.put(network, name, NameRecord(name=name, addresses=(address,)))
    return table


@pytest.mark.parametrize(
    ("name", "address"),
    [
        ("DB.", "10.0.2.3"),
        ("db.red", "10.0.2.3"),
        ("db.blue", "10.0.1.2"),
        ("cache", "10.0.1.4"),
        ("cache.red", None),
    ],
)
def test_a_link_comes_first_and_hides_its_alias_on_its_network(names, name, address):
    assert names.lookup(("blue", "red"), name, "A", LINKS) == (address and (ip_address(address),))


@pytest.mark.parametrize("end", ["links", "timeout", "too many"])
async def test_the_first_queries_wait_for_the_links(names, monkeypatch, end):
    monkeypatch.setattr(module, "LINKS_SECONDS", 0 if end == "timeout" else 600)
    count = module.MAX_HELD + (end == "too many")
    query = dns.message.make_query("db", "A").to_wire()
    replies = []
    async with asyncio.TaskGroup() as group:
        server = module.Server(
            names=names,
            networks=("red",),
            upstreams=(),
            forwarder=Forwarder(rng=Random(1)),
            rng=Random(1),
            group=group,
            awaits_links=True,
        )
        for _ in range(count):
            assert not replies
            server._handle(query, replies.append, tcp=False)
        if end == "links":
            server.configure(("red",), (), LINKS)
            server.release()
        await until(lambda: len(replies) == count)
    answers = {dns.message.from_wire(reply).answer[0][0].address for reply in replies}
    assert answers == {"10.0.2.3" if end == "links" else "10.0.2.2"}
