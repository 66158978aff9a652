"""Connections to virtual addresses, with two nodes."""

from __future__ import annotations

import ipaddress
from collections import Counter
from typing import Any

import pytest
from support.namespaces import balancers, packets, service_traffic
from support.namespaces.balanced import Nodes
from support.waiting import eventually

from agent.balancer import Backend

pytestmark = pytest.mark.netns

VIP, VIP6 = "10.0.1.200", "fd00:1::200"


def three(nodes: Nodes) -> tuple[Any, list[Any]]:
    """Return a client and backend a on node one, and backends b and c on node two."""
    client = nodes.box(nodes.one, "10.0.1.2/24", "fd00:1::2/64")
    boxes = [
        nodes.box(node, f"10.0.1.{last}/24", f"fd00:1::{last}/64")
        for node, last in ((nodes.one, 11), (nodes.two, 12), (nodes.two, 13))
    ]
    for word, last, box in zip("abc", (11, 12, 13), boxes, strict=True):
        box.call(service_traffic.answer, f"10.0.1.{last}", word)
        box.call(service_traffic.answer, f"fd00:1::{last}", word)
    return client, boxes


@pytest.mark.parametrize(
    ("vip", "base"), [(VIP, "10.0.1."), pytest.param(VIP6, "fd00:1::", marks=pytest.mark.long)]
)
def test_connections_take_turns_and_keep_the_clients_address(
    nodes: Nodes, vip: str, base: str
) -> None:
    """By TCP on any port, by UDP, and by ICMP echo."""
    client, boxes = three(nodes)
    nodes.service(vip, *(f"{base}{last}" for last in (11, 12, 13)))
    order = client.call(service_traffic.ask_many, vip, 30)
    assert sorted(order[:3]) == list("abc")
    assert order == order[:3] * 10
    others = [f"{base}{last}" for last in range(201, 213)]
    answers = {other: [] for other in others}
    for other in others:
        nodes.service(other, *(f"{base}{last}" for last in (11, 12, 13)))
    for other in others * 3:
        answers[other] += client.call(service_traffic.ask_many, other, 1)
    assert all(sorted(words) == list("abc") for words in answers.values()), answers
    assert {client.call(service_traffic.ask, vip)[1] for _ in range(12)} == {f"{base}2"}
    seen = {client.call(service_traffic.ask_udp, vip) for _ in range(20)}
    assert {text.split()[1] for text in seen} == {f"{base}2"}
    assert len(seen) > 1
    for word, last, box in zip("xyz", (11, 12, 13), boxes, strict=True):
        box.call(service_traffic.answer, f"{base}{last}", word, 8443)
    assert set(client.call(service_traffic.ask_many, vip, 40, 8443)) == set("xyz")
    assert client.ping(vip, count=5) == 5


@pytest.mark.long
@pytest.mark.parametrize(("vip", "base"), [(VIP, "10.0.1."), (VIP6, "fd00:1::")])
def test_a_client_of_a_sticky_service_keeps_its_backend(nodes: Nodes, vip: str, base: str) -> None:
    """By TCP and UDP, on both nodes.

    When its backend is removed, most other clients keep theirs.
    """
    three(nodes)
    clients = [
        nodes.box(node, f"10.0.1.{last}/24", f"fd00:1::{last}/64")
        for last, node in ((41, nodes.one), (42, nodes.two), (43, nodes.one), (44, nodes.two))
    ]
    nodes.service(vip, *(f"{base}{last}" for last in (11, 12, 13)), sticky=True)
    chosen = []
    for client in clients:
        words = set(client.call(service_traffic.ask_many, vip, 12))
        assert len(words) == 1
        assert client.call(service_traffic.ask_udp, vip).split()[0] in words
        chosen += words
    gone = chosen[0]
    nodes.gone(vip, f"{base}{11 + 'abc'.index(gone)}")
    after = [client.call(service_traffic.ask, vip)[0] for client in clients]
    assert gone not in after
    moved = [new != old for old, new in zip(chosen, after, strict=True) if old != gone]
    assert sum(moved) <= 1, "at most a tenth of the slots may change"


def test_connections_follow_weights_and_tiers(nodes: Nodes) -> None:
    client, _ = three(nodes)
    nodes.service(VIP, "10.0.1.12", weight=3)
    nodes.service(VIP, "10.0.1.13", weight=1)
    assert Counter(client.call(service_traffic.ask_many, VIP, 40)) == {"b": 30, "c": 10}
    nodes.service(VIP, "10.0.1.12", "10.0.1.13", tier=1)
    nodes.service(VIP, "10.0.1.11")
    assert set(client.call(service_traffic.ask_many, VIP, 30)) == {"a"}
    nodes.service(VIP, "10.0.1.11", serving=False)
    assert set(client.call(service_traffic.ask_many, VIP, 30)) == {"b", "c"}


@pytest.mark.long
@pytest.mark.parametrize(("vip", "base"), [(VIP, "10.0.1."), (VIP6, "fd00:1::")])
def test_sctp(nodes: Nodes, vip: str, base: str) -> None:
    """The INIT is written by hand, because the kernel may lack SCTP."""
    client, (_, b, _) = three(nodes)
    nodes.service(vip, f"{base}12")
    b.call(service_traffic.sctp_open, 6 if ":" in vip else 4)
    client.call(service_traffic.sctp_knock, vip, 3868)
    assert b.call(service_traffic.sctp_heard) == (f"{base}2", 3868)


@pytest.mark.long
def test_a_backend_can_connect_to_itself_through_its_service(nodes: Nodes) -> None:
    _, (a, *_) = three(nodes)
    nodes.service(VIP, "10.0.1.11")
    nodes.service(VIP6, "fd00:1::11")
    assert a.call(service_traffic.refused, VIP, 8000)[0], "its packets have its own source address"
    nodes.local(nodes.one, VIP, "10.0.1.11")
    nodes.local(nodes.one, VIP6, "fd00:1::11")
    assert a.call(service_traffic.ask, VIP) == ("a", "10.0.1.1")
    assert a.call(service_traffic.ask_udp, VIP) == "a 10.0.1.1"
    assert a.call(service_traffic.ask, VIP6) == ("a", "fd00:1::1")


def test_connections_are_refused_without_backends(nodes: Nodes) -> None:
    """TCP gets a reset, UDP and echo an ICMP error, also while the last backend is draining."""
    client, _ = three(nodes)
    nodes.service(VIP, "10.0.1.12")
    nodes.service(VIP6, "fd00:1::12")
    assert client.call(service_traffic.ask, VIP)[0] == "b"
    nodes.service(VIP, "10.0.1.12", serving=False)
    for _ in range(2):
        assert client.call(service_traffic.refused, VIP) == ("ConnectionRefusedError", 0)
        assert client.call(service_traffic.ask_udp, VIP) == "ConnectionRefusedError"
        assert client.ping(VIP, timeout=0.2) == 0
        nodes.gone(VIP, "10.0.1.12")
    nodes.gone(VIP6, "fd00:1::12")
    assert client.call(service_traffic.refused, VIP6) == ("ConnectionRefusedError", 0)


def test_a_draining_backend_keeps_its_connections_and_gets_no_new_ones(nodes: Nodes) -> None:
    client, _ = three(nodes)
    nodes.service(VIP, "10.0.1.11")
    assert client.call(service_traffic.hold, VIP) == "a"
    nodes.service(VIP, "10.0.1.12")
    nodes.service(VIP, "10.0.1.11", serving=False)
    assert set(client.call(service_traffic.ask_many, VIP, 20)) == {"b"}
    assert client.call(service_traffic.held)
    backend = [ipaddress.ip_address("10.0.1.11")]
    assert nodes.one.balancer.count_connections(nodes.net.id, backend) == 1
    client.call(service_traffic.let_go)
    nodes.await_no_connections("10.0.1.11")


def test_udp_clients_leave_a_removed_backend_at_once(nodes: Nodes) -> None:
    """Even if the client uses the same source port again."""
    client, _ = three(nodes)
    nodes.service(VIP, "10.0.1.11")
    assert client.call(service_traffic.ask_udp, VIP, 8000, 5555) == "a 10.0.1.2"
    nodes.service(VIP, "10.0.1.12")
    assert client.call(service_traffic.ask_udp, VIP, 8000, 5555) == "a 10.0.1.2", (
        "it keeps its backend"
    )
    nodes.gone(VIP, "10.0.1.11")
    assert client.call(service_traffic.ask_udp, VIP, 8000, 5555) == "b 10.0.1.2"


@pytest.mark.long
def test_all_backends_are_replaced_under_load_without_a_failed_request(nodes: Nodes) -> None:
    """One by one: add the new one, drain the old one, and remove it after its last connection."""
    client, boxes = three(nodes)
    nodes.service(VIP, "10.0.1.11", "10.0.1.12", "10.0.1.13")
    heirs = [
        nodes.box(node, f"10.0.1.{last}/24")
        for node, last in ((nodes.two, 31), (nodes.one, 32), (nodes.one, 33))
    ]
    for word, last, box in zip("xyz", (31, 32, 33), heirs, strict=True):
        box.call(service_traffic.answer, f"10.0.1.{last}", word)
    client.call(service_traffic.load_start, VIP)
    for old, new, box in zip((11, 12, 13), (31, 32, 33), boxes, strict=True):
        nodes.service(VIP, f"10.0.1.{new}")
        nodes.service(VIP, f"10.0.1.{old}", serving=False)
        nodes.await_no_connections(f"10.0.1.{old}")
        box.call(service_traffic.unserve)
        nodes.gone(VIP, f"10.0.1.{old}")
    eventually(
        lambda: client.call(service_traffic.load_words), lambda words: words >= {"x", "y", "z"}
    )
    _, errors = client.call(packets.finish, "load")
    assert errors == []
    assert set(client.call(service_traffic.ask_many, VIP, 60)) == {"x", "y", "z"}


EDITS = (
    "flush chain inet overswarm-services prerouting",
    f"delete element inet overswarm-services vips4 {{ {VIP} }}",
    "add element inet overswarm-services known4 { 10.0.1.99 }",
    "insert rule inet overswarm-services prerouting drop",
    "delete table inet overswarm-services",
    "flush chain inet overswarm-services hash6-1021",
)


@pytest.mark.long
def test_changes_by_others_are_reverted_and_counted(nodes: Nodes) -> None:
    """Tables of others are left alone."""
    client, _ = three(nodes)
    nodes.service(VIP, "10.0.1.11", "10.0.1.12")
    nodes.service(VIP6, "fd00:1::11", sticky=True, weight=2)
    nodes.local(nodes.one, VIP, "10.0.1.11")
    nodes.inside(nodes.one, "nft add table inet theirs")
    assert nodes.one.call(balancers.drift) == 0, "our own changes are not drift"
    for count, edit in enumerate(EDITS, 1):
        nodes.inside(nodes.one, f'nft "{edit}"')
        nodes.await_drift(nodes.one, count)
        assert set(client.call(service_traffic.ask_many, VIP, 20)) == {"a", "b"}, edit
    assert "10.0.1.99" not in nodes.inside(nodes.one, "nft list table inet overswarm-services")
    assert "theirs" in nodes.inside(nodes.one, "nft list tables")


@pytest.mark.long
def test_a_network_without_services_has_no_table(nodes: Nodes) -> None:
    """Because connection tracking costs every packet time."""
    three(nodes)
    assert "overswarm-services" not in nodes.inside(nodes.one, "nft list tables")
    nodes.service(VIP, "10.0.1.11")
    assert "overswarm-services" in nodes.inside(nodes.one, "nft list tables")
    assert f"local {VIP}" in nodes.inside(nodes.one, "ip route show table all")


@pytest.mark.long
def test_connections_survive_a_restart_of_the_agent(nodes: Nodes) -> None:
    """None fails while the new one writes the rules again."""
    client, _ = three(nodes)
    nodes.service(VIP, "10.0.1.11", "10.0.1.12")
    word = client.call(service_traffic.hold, VIP)
    client.call(service_traffic.load_start, VIP)
    nodes.one.call(balancers.balancer_start)
    for text in ("10.0.1.11", "10.0.1.12"):
        backend = Backend(frontend=ipaddress.ip_address(VIP), target=ipaddress.ip_address(text))
        nodes.one.balancer.put_backend(nodes.net.id, text, backend)
    nodes.one.balancer.add_network(nodes.net.id, [ipaddress.ip_address(VIP)])
    assert client.call(service_traffic.held), word
    _, errors = client.call(packets.finish, "load")
    assert errors == []
