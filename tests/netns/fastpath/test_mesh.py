"""The routing mesh on the fast path. tests/kernel runs some of these tests, too."""

from __future__ import annotations

import itertools
import json
import socket

import pytest
from netns.dataplane.test_fast_path import ERRORS
from netns.fastpath.test_balancer import _reset, _timeouts
from support.namespaces import dataplanes
from support.namespaces.balanced import Nodes
from support.namespaces.conversations import Conversation, forwarded, set_offloads, statistics
from support.namespaces.ingress import CLIENT, Ingress, six
from support.waiting import wait_until

from agent.fastpath.abilities import Ability, abilities

pytestmark = [pytest.mark.netns, pytest.mark.long]

TASK = "10.0.1.12"
OTHER_NODE, SAME_NODE = "198.51.100.1", "203.0.113.1"
CLIENTS = {
    OTHER_NODE: CLIENT,
    SAME_NODE: "203.0.113.9",
    "2001:db8:1::1": "2001:db8:1::9",
    "2001:db8:2::1": "2001:db8:2::9",
}
"""The client's address, by the one that it connects to."""


class Mesh:
    """A task on node two, and a client outside with a link to each node."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes, ingress = nodes, Ingress(nodes)
        self.client = ingress.client
        self.task = ingress.task(nodes.two, TASK, "unused", port=8001)
        ingress.record(nodes.two, TASK)
        self.routers = [nodes.router(nodes.one), nodes.router(nodes.two)]

    def talk(self, entry: str, *, udp: bool = False, client: str = "") -> Conversation:
        return Conversation(
            client or self.client.netns,
            self.task.netns,
            entry,
            udp=udp,
            port=8000,
            published=30080,
            bound=six(TASK) if ":" in entry else TASK,
        )


@pytest.fixture
def mesh(nodes: Nodes) -> Mesh:
    return Mesh(nodes)


def test_both_nodes_take_it_and_keep_the_clients_address(mesh: Mesh) -> None:
    """Without offloads, the receivers verify every checksum, and the hosts split large packets."""
    one, two = mesh.nodes.one, mesh.nodes.two
    bulk_routers = mesh.routers[Ability.CLEARS_TUNNEL_STATE not in abilities(None) :]
    for links in (
        (),
        ((one, "c1"), (two, "c2"), (one, "eth0"), (two, "eth0")),
        ((mesh.client, "c1"), (mesh.client, "c2"), (mesh.task, "eth0")),
    ):
        for host, device in links:
            set_offloads(host.netns, device, on=False)
        for (entry, source), udp in itertools.product(CLIENTS.items(), (False, True)):
            with mesh.talk(entry, udp=udp) as talk:
                assert talk.server.getpeername()[0] == source
                assert talk.bypasses(mesh.routers, 1001), (entry, udp)
                assert udp or talk.bypasses(bulk_routers, 30_000), entry
    for node in (one, two):
        with mesh.talk("127.0.0.1", client=node.netns) as talk:
            assert talk.bypasses(mesh.routers)
    for box in (mesh.client, mesh.task):
        assert [statistics(box.netns)[name] for name in ERRORS] == [0] * len(ERRORS)
    assert _dropped(mesh) == 0


def _dropped(mesh: Mesh) -> int:
    """Count the packets that node one could not send to the client."""
    (link,) = json.loads(mesh.nodes.one.sh("ip -j -s link show c1"))
    return link["stats64"]["tx"]["dropped"]


def test_older_kernels_leave_merged_replies_to_the_vxlan_device(mesh: Mesh) -> None:
    one = mesh.nodes.one
    set_offloads(one.netns, "c1", on=False)
    one.call(dataplanes.pretend_release, "6.1.0")
    one.plane.check()
    with mesh.talk(OTHER_NODE) as talk:
        assert talk.bypasses(mesh.routers, 1001)
        assert not talk.bypasses(mesh.routers[:1], 30_000, attempts=5)
    assert _dropped(mesh) == 0


def test_the_hosts_firewall_sees_every_packet_and_a_ban_cuts_a_connection(mesh: Mesh) -> None:
    """The agents are down, so nothing empties the cache."""
    entries = {OTHER_NODE: mesh.nodes.one, SAME_NODE: mesh.nodes.two}
    for node in entries.values():
        mesh.nodes.world.kill(node)
    for entry, node in zip(entries, mesh.nodes.world.nodes, strict=True):
        node.sh(
            "nft 'table ip t { chain c { type filter hook forward priority -1;"
            " meta l4proto udp ct state established counter; }; }'"
        )
        with mesh.talk(entry, udp=True) as talk:
            assert talk.arrives(reply=True, seconds=20)
            before = forwarded(mesh.nodes.router(node))
            talk.exchange(rounds=100)
            assert forwarded(mesh.nodes.router(node)) - before < 200
            assert "packets 201 " in node.sh("nft list table ip t")
        for match, reply in (("saddr", False), ("daddr", True)):
            with mesh.talk(entry) as talk:
                assert talk.bypasses(mesh.routers)
                node.sh(f"nft add rule ip t c ip {match} {CLIENTS[entry]} drop")
                assert not talk.arrives(reply=reply, seconds=0.05)
                node.sh("nft flush chain ip t c")
    for node in mesh.nodes.world.nodes:
        node.start()


def test_a_task_learns_of_a_smaller_mtu_towards_the_client(mesh: Mesh) -> None:
    for entry, node, device in (
        (OTHER_NODE, mesh.nodes.one, "c1"),
        (SAME_NODE, mesh.nodes.two, "c2"),
    ):
        with mesh.talk(entry) as talk:
            assert talk.bypasses(mesh.routers[1:], 30_000)
            node.sh(f"ip route add {CLIENTS[entry]} dev {device} mtu 1000")
            assert talk.bypasses(mesh.routers[1:], 30_000)
            assert talk.server.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 960


def test_no_router_keeps_the_connection_of_a_client_that_is_gone(mesh: Mesh) -> None:
    """Not even the one through which it only passes."""
    for entry, by_client in itertools.product((OTHER_NODE, SAME_NODE), (True, False)):
        with mesh.talk(entry) as talk:
            assert talk.bypasses(mesh.routers, 1001)
            _reset(*(talk.client, talk.server)[:: 1 if by_client else -1])

    def lifetimes() -> list[int]:
        return [seconds for router in mesh.routers for seconds in _timeouts(router)]

    wait_until(lambda: not lifetimes(), seconds=60, what="reset connections stay")
    with mesh.talk(OTHER_NODE) as talk:
        assert talk.bypasses(mesh.routers)
        assert min(lifetimes()) > 4 * 24 * 3600
        mesh.client.sh("nft 'table ip t { chain c { type filter hook input priority 0; drop; }; }'")
        talk.server.send(b"news")
        wait_until(lambda: max(lifetimes()) <= 300, seconds=60, what="the entries stay")
