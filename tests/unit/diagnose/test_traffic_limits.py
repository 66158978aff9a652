"""A node's answer about its failed traffic stays small, however much has failed."""

import time
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.diagnostics import traffic
from agent.diagnostics.traffic import (
    MAX_ADDRESSES,
    MAX_NAMES,
    MAX_OWNERS,
    MAX_TESTS,
    TrafficAnswers,
)
from agent.diagnostics.unused_addresses import Handshake
from agent.dns.names import NameRecord, NameTable
from agent.gossip.records import EndpointRecord
from swarm.reports.traffic import ContainerFailures, TrafficFacts, TrafficQuestion, UnknownName

SUBNET = SimpleNamespace(cidr=ip_network("10.0.0.0/16"), gateway=ip_address("10.0.0.1"))


class Node:
    """A node with one network. Its container c1 has sent ``handshakes`` that nobody answered."""

    def __init__(self) -> None:
        self.answers = TrafficAnswers()
        self.handshakes: list[Handshake] = []
        self.lookups: dict[str, ContainerFailures] = {}
        self.vips: set[object] = set()
        self.rows: dict[str, SimpleNamespace] = {}
        network = SimpleNamespace(
            id="n1",
            name="blue",
            network=SimpleNamespace(spec=SimpleNamespace(ingress=False)),
            overlay=SimpleNamespace(subnet_of=lambda _: SUBNET),
            endpoints=SimpleNamespace(rows=self.rows, member=lambda _: None),
        )
        attachment = SimpleNamespace(
            container_id="c1",
            container_name="client",
            network_id="n1",
            netns="path",
            is_identified=True,
            waiting=False,
            service=None,
        )
        self.networks = SimpleNamespace(
            attachments=lambda: [attachment],
            in_use=lambda: [network],
            local=SimpleNamespace(
                by_id={"n1": network}, balancer=SimpleNamespace(vips=lambda _: self.vips)
            ),
            dns=SimpleNamespace(failures=lambda: self.lookups, names=NameTable()),
        )

    async def answer(self) -> TrafficFacts:
        flows = SimpleNamespace(refusals=AsyncMock(return_value=()))
        return await self.answers.answer(
            self.networks, flows, None, TrafficQuestion(all_names=True)
        )


@pytest.fixture
def node(monkeypatch) -> Node:
    node = Node()
    monkeypatch.setattr(traffic, "unanswered", lambda *_: node.handshakes)
    monkeypatch.setattr(
        traffic, "active_neighbours", lambda _: [it.address for it in node.handshakes]
    )
    return node


async def test_the_containers_get_equal_shares_of_the_names(node) -> None:
    names = tuple(UnknownName(name=f"name{number}") for number in range(MAX_NAMES))
    for key in "abcd":
        node.lookups[key] = ContainerFailures(container_id=key, has_ended=True, names=names)
    answer = await node.answer()
    assert [it.names for it in answer.containers] == [names[: MAX_NAMES // 4]] * 4


async def test_the_owners_of_names_are_limited(node) -> None:
    for number in range(MAX_OWNERS + 1):
        record = EndpointRecord(name=f"c{number}", endpoint_ip="10.0.0.2")
        node.rows[record.name] = SimpleNamespace(record=record)
    assert len((await node.answer()).owners) == MAX_OWNERS


async def test_a_scan_of_unused_addresses_yields_only_a_few(node) -> None:
    node.handshakes = [Handshake(0, SUBNET.cidr[2 + it], 80) for it in range(MAX_ADDRESSES + 1)]
    (client,) = (await node.answer()).containers
    assert len(client.addresses) == MAX_ADDRESSES


async def test_only_the_latest_connection_tests_excuse_a_handshake(node) -> None:
    async with node.answers.testing(node.networks, None, "c1"):
        node.handshakes = [Handshake(time.monotonic(), SUBNET.cidr[2], 80)]
    for _ in range(MAX_TESTS):
        assert not (await node.answer()).containers
        async with node.answers.testing(node.networks, None, "c2"):
            pass
    assert (await node.answer()).containers


async def test_a_virtual_address_counts_only_while_it_has_no_backends(node) -> None:
    address = SUBNET.cidr[2]
    record = NameRecord(
        name="", addresses=(), service_name="Db", service_id="s1", virtual_ips=(address,)
    )
    node.networks.dns.names.set_network("n1", "blue")
    node.networks.dns.names.put("n1", "s1", record)
    node.handshakes = [Handshake(0, address, 80)]
    (client,) = (await node.answer()).containers
    assert [it.service for it in client.addresses] == ["db"]
    node.vips.add(address)
    assert not (await node.answer()).containers
