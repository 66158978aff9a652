"""The routing mesh, with two nodes and a client outside the cluster."""

from __future__ import annotations

import ipaddress
import socket
from collections import Counter
from dataclasses import replace

import pytest
from support.namespaces import balancers, service_traffic, shell
from support.namespaces.balanced import Nodes
from support.namespaces.ingress import CLIENT, Ingress
from support.namespaces.overlay import network_of

from agent.dataplane import RemoteEndpoint
from agent.dataplane.names import vxlan_mac
from agent.gossip.records import EndpointRecord
from agent.places import HOST
from swarm.linux.netns import in_netns
from swarm.model import PortConfig, PortProtocol
from swarm.settings.balancing import Balancing

pytestmark = pytest.mark.netns


@pytest.fixture
def ingress(nodes: Nodes, request: pytest.FixtureRequest) -> Ingress:
    return Ingress(nodes, egress_hook=getattr(request, "param", True))


with_and_without_egress_hook = pytest.mark.parametrize(
    "ingress", [True, pytest.param(False, marks=pytest.mark.long)], indirect=True
)


@with_and_without_egress_hook
def test_every_node_accepts_connections_and_keeps_the_clients_address(ingress: Ingress) -> None:
    """From outside by TCP and UDP, and from a process on a node."""
    for node, address, word in (
        (ingress.pair.one, "10.0.1.11", "a"),
        (ingress.pair.two, "10.0.1.12", "b"),
    ):
        ingress.task(node, address, word)
        ingress.record(node, address)
    for entry, source in (("198.51.100.1", CLIENT), ("203.0.113.1", "203.0.113.9")):
        answers = [ingress.client.call(service_traffic.ask, entry, 30080) for _ in range(24)]
        assert "".join(word for word, _ in answers) in {"ab" * 12, "ba" * 12}, entry
        assert {seen for _, seen in answers} == {source}
        datagrams = Counter(
            ingress.client.call(service_traffic.ask_udp, entry, 30080) for _ in range(16)
        )
        assert set(datagrams) == {f"a {source}", f"b {source}"}
    assert {
        ingress.pair.one.call(service_traffic.ask, "192.0.2.1", 30080)[1] for _ in range(8)
    } == {"192.0.2.1"}
    assert (
        ingress.client.call(service_traffic.refused, "198.51.100.1", 30081)[0]
        == "ConnectionRefusedError"
    )


@pytest.mark.long
@with_and_without_egress_hook
def test_every_node_accepts_connections_by_ipv6(ingress: Ingress) -> None:
    """By TCP and UDP, to backends on the same node and on the other one."""
    for node, address, word in (
        (ingress.pair.one, "10.0.1.11", "a"),
        (ingress.pair.two, "10.0.1.12", "b"),
    ):
        ingress.task(node, address, word)
        ingress.record(node, address)
    for number in (1, 2):
        entry, source = f"2001:db8:{number}::1", f"2001:db8:{number}::9"
        answers = [ingress.client.call(service_traffic.ask, entry, 30080) for _ in range(24)]
        assert "".join(word for word, _ in answers) in {"ab" * 12, "ba" * 12}, entry
        assert {seen for _, seen in answers} == {source}
        datagrams = Counter(
            ingress.client.call(service_traffic.ask_udp, entry, 30080) for _ in range(16)
        )
        assert set(datagrams) == {f"a {source}", f"b {source}"}
    assert (
        ingress.client.call(service_traffic.refused, "2001:db8:1::1", 30081)[0]
        == "ConnectionRefusedError"
    )


@pytest.mark.long
def test_a_task_connects_back_from_its_ingress_address(ingress: Ingress) -> None:
    """By TCP and UDP, as FTP and TFTP servers do, even with a strict reverse path filter."""
    box = ingress.task(ingress.pair.one, "10.0.1.11", "a")
    box.sh("sysctl -w net.ipv4.conf.all.rp_filter=1")
    ingress.record(ingress.pair.one, "10.0.1.11")
    for own, client, node in (
        ("10.0.1.11", CLIENT, "198.51.100.1"),
        ("fd00:1::11", "2001:db8:1::9", "2001:db8:1::1"),
    ):
        ingress.client.call(service_traffic.answer, client, "client", 2020)
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            assert box.call(service_traffic.ask_bound, kind, own, client, 2020) == f"client {node}"
        assert ingress.client.call(service_traffic.ask, node, 30080) == ("a", client)
        assert ingress.client.call(service_traffic.ask_udp, node, 30080) == f"a {client}"


@pytest.mark.long
def test_a_published_sctp_port_leads_to_the_target_port(ingress: Ingress) -> None:
    """The INIT is written by hand, because the kernel may lack SCTP."""
    box = ingress.task(ingress.pair.two, "10.0.1.12", "b")
    ingress.record(ingress.pair.two, "10.0.1.12")
    elements = ingress.pair.one.sh("nft list map inet overswarm-ports published4")
    assert "sctp . 30868" in elements
    assert "tcp . 30080" in elements
    box.call(service_traffic.sctp_open)
    ingress.client.call(service_traffic.sctp_knock, "198.51.100.1", 30868)
    assert box.call(service_traffic.sctp_heard) == (CLIENT, 3868)


@pytest.mark.long
@with_and_without_egress_hook
def test_nodes_in_different_subnets_reach_each_others_tasks(ingress: Ingress) -> None:
    """The network gets another subnet while it is in use, and node two has its address there."""
    one, two = ingress.pair.one, ingress.pair.two
    grown = network_of(1, "10.0.1.0/24", "fd00:1::/64", "10.0.9.0/24")
    for node in (one, two):
        node.plane.put_network(grown)
        node.ingress.set_network(grown)
    ingress.net = grown
    two.call(balancers.mesh_enter, grown, "10.0.9.4/24", "fd00:1::4/64")
    one.call(balancers.mesh_forget, "10.0.1.4")
    vni = grown.subnets[-1].vni
    assert vni is not None
    peer = RemoteEndpoint(
        network_id=grown.id,
        ip=ipaddress.ip_address("10.0.9.4"),
        prefixlen=24,
        mac=vxlan_mac(two.vtep, vni),
        vtep=two.vtep,
    )
    one.call(balancers.mesh_peer, peer)
    places = ((one, "10.0.1.11", "a"), (two, "10.0.9.12", "b"), (two, "10.0.1.13", "c"))
    for node, address, word in places:
        ingress.task(node, address, word)
        ingress.record(node, address)
    for entry, source in (("198.51.100.1", CLIENT), ("203.0.113.1", "203.0.113.9")):
        answers = [ingress.client.call(service_traffic.ask, entry, 30080) for _ in range(36)]
        assert {word for word, _ in answers} == {"a", "b", "c"}, entry
        assert {seen for _, seen in answers} == {source}


@pytest.mark.long
def test_connections_through_a_node_that_is_gone_are_forgotten(ingress: Ingress) -> None:
    ingress.task(ingress.pair.two, "10.0.1.12", "b")
    ingress.record(ingress.pair.two, "10.0.1.12")
    assert ingress.client.call(service_traffic.hold, "198.51.100.1", 30080) == "b"
    assert ingress.client.call(service_traffic.ask, "203.0.113.1", 30080)[0] == "b"
    two, backend = ingress.pair.two, [ipaddress.ip_address("10.0.1.12")]
    ingress.pair.await_connections(two, "10.0.1.12", 1)
    two.call(balancers.mesh_forget, "10.0.1.3")
    assert two.balancer.count_connections(ingress.net.id, backend) == 0


@pytest.mark.long
def test_leaving_and_joining_the_ingress_network(
    ingress: Ingress,
) -> None:
    """As when the network is replaced."""
    ingress.task(ingress.pair.one, "10.0.1.11", "a")
    ingress.record(ingress.pair.one, "10.0.1.11")
    one = ingress.pair.one
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080)[0] == "a"
    one.mesh.leave()
    assert (
        ingress.client.call(service_traffic.refused, "198.51.100.1", 30080)[0]
        == "ConnectionRefusedError"
    )
    assert "ovmesh0" not in one.sh("ip -o link")
    assert "fwmark" not in one.sh("ip rule; ip -6 rule")
    one.call(balancers.mesh_enter, ingress.net, "10.0.1.3/24", "fd00:1::3/64")
    ingress.record(one, "10.0.1.11", only=one)
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080) == ("a", CLIENT)


@pytest.mark.long
def test_a_client_can_use_one_source_port_through_two_nodes(ingress: Ingress) -> None:
    ingress.task(ingress.pair.two, "10.0.1.12", "b")
    ingress.record(ingress.pair.two, "10.0.1.12")
    ingress.client.sh("ip addr add 198.18.0.7/32 dev lo")
    for node, gateway in ((ingress.pair.one, "198.51.100.9"), (ingress.pair.two, "203.0.113.9")):
        node.sh(f"ip route add 198.18.0.7 via {gateway}")
    for entry in ("198.51.100.1", "203.0.113.1"):
        assert (
            ingress.client.call(service_traffic.ask_from, "198.18.0.7", 4444, entry, 30080)
            == "b 198.18.0.7"
        )


@pytest.mark.long
def test_a_sticky_client_keeps_its_backend_through_every_node(ingress: Ingress) -> None:
    """And with another label, the node's own backends are preferred."""
    one, two = ingress.pair.one, ingress.pair.two
    places = ((one, "10.0.1.11", "a"), (two, "10.0.1.12", "b"))
    for node, address, word in places:
        ingress.task(node, address, word)
        ingress.record(node, address, balancing=Balancing(sticky=True))
    sources = [f"198.18.0.{last}" for last in range(7, 15)]
    chosen = []
    for source in sources:
        ingress.client.sh(f"ip addr add {source}/32 dev lo")
        one.sh(f"ip route add {source} via 198.51.100.9")
        two.sh(f"ip route add {source} via 203.0.113.9")
        answers = {
            ingress.client.call(service_traffic.ask_from, source, port, entry, 30080).split()[0]
            for port in (4444, 4445, 4446)
            for entry in ("198.51.100.1", "203.0.113.1")
        }
        assert len(answers) == 1, source
        chosen += answers
    assert set(chosen) == {"a", "b"}, "not all clients have the same backend"
    for node, address, _ in places:
        ingress.record(node, address, balancing=Balancing(prefer_local=True))
    for entry, word in (("198.51.100.1", "a"), ("203.0.113.1", "b")):
        assert set(ingress.client.call(service_traffic.ask_many, entry, 12, 30080)) == {word}


@pytest.mark.long
def test_a_port_refuses_connections_while_its_last_backend_is_draining(
    ingress: Ingress,
) -> None:
    ingress.task(ingress.pair.one, "10.0.1.11", "a")
    ingress.record(ingress.pair.one, "10.0.1.11")
    assert ingress.client.call(service_traffic.hold, "203.0.113.1", 30080) == "a"
    ingress.record(ingress.pair.one, "10.0.1.11", disabled=True)
    for entry in ("198.51.100.1", "203.0.113.1"):
        assert ingress.client.call(service_traffic.refused, entry, 30080) == (
            "ConnectionRefusedError",
            0,
        )
    assert ingress.client.call(service_traffic.held)


@pytest.mark.long
def test_engines_get_connections_from_the_nodes_address_at_the_published_port(
    ingress: Ingress,
) -> None:
    """Node two stands in for the engine."""
    ingress.pair.one.call(balancers.mesh_forget, "10.0.1.4")
    ingress.task(ingress.pair.two, "10.0.1.12", "engine", port=30080)
    ingress.record(ingress.pair.two, "10.0.1.12", only=ingress.pair.one)
    port = PortConfig(protocol=PortProtocol.TCP, target_port=30080, published_port=30080)
    record = EndpointRecord(name="engine", endpoint_ip="10.0.1.12", ingress_ports=(port,))
    ingress.pair.two.ingress.put("engine", record, local=True)
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080) == ("engine", "10.0.1.3")


def test_connections_from_engines_to_our_tasks_reach_the_target_port(ingress: Ingress) -> None:
    ingress.task(ingress.pair.one, "10.0.1.11", "a")
    ingress.record(ingress.pair.one, "10.0.1.11")
    engine = ingress.world.attach(ingress.pair.two, ingress.net, "10.0.1.60/24")
    ingress.world.gossip()
    assert engine.call(service_traffic.ask, "10.0.1.11", 30080) == ("a", "10.0.1.60")


@pytest.mark.long
def test_only_published_ports_of_tasks_can_be_reached(ingress: Ingress) -> None:
    """Not the others, neither through the overlay nor from outside, and not the host."""
    one, two = ingress.pair.one, ingress.pair.two
    box = ingress.task(one, "10.0.1.11", "a")
    box.call(service_traffic.answer, "10.0.1.11", "private", 8001)
    ingress.record(one, "10.0.1.11")
    one.call(service_traffic.answer, "192.0.2.1", "host", 8002)
    member = ingress.world.attach(two, ingress.net, "10.0.1.60/24")
    ingress.world.gossip()
    assert member.call(service_traffic.ask, "10.0.1.11", 8000)[0] == "a"
    assert member.call(service_traffic.refused, "10.0.1.11", 8001)[0] == "TimeoutError"
    member.sh("ip route add 192.0.2.1 via 10.0.1.1")
    assert member.call(service_traffic.refused, "192.0.2.1", 8002)[0] == "TimeoutError"
    ingress.client.sh("ip route add 10.0.1.0/24 via 198.51.100.1")
    assert ingress.client.call(service_traffic.refused, "10.0.1.11", 8000)[0] == "OSError", (
        "the host has no route"
    )
    ingress.client.sh("ip route add 172.30.192.0 via 198.51.100.1")
    for sender in (ingress.client, one):
        assert sender.call(service_traffic.ask_udp, "172.30.192.0", 30080, timeout=0.5).endswith(
            "Error"
        )
    one.sh("ip route add 10.0.1.11 via 169.254.6.6")
    assert ingress.client.call(service_traffic.refused, "10.0.1.11", 8000)[0] == "TimeoutError"


@pytest.mark.long
def test_rules_of_the_user_apply_to_published_ports(ingress: Ingress) -> None:
    """They match the addresses and ports that the client used, and survive an agent restart."""
    ingress.task(ingress.pair.two, "10.0.1.12", "b")
    ingress.record(ingress.pair.two, "10.0.1.12")
    one = ingress.pair.one
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080)[0] == "b"
    one.sh(f"nft add rule inet overswarm-ports user ip saddr {CLIENT} tcp dport 30080 drop")
    assert ingress.client.call(service_traffic.ask_udp, "198.51.100.1", 30080) == f"b {CLIENT}"
    one.balancer.add_network(HOST)
    error, _ = ingress.client.call(service_traffic.refused, "198.51.100.1", 30080)
    assert error == "TimeoutError"
    assert one.call(balancers.drift) == 0, "rules of the user are not drift"
    assert ingress.client.call(service_traffic.ask, "203.0.113.1", 30080)[0] == "b"


EDITS = (
    "nft flush table inet overswarm-mesh",
    "nft flush map netdev overswarm-mesh macs",
    "nft delete table netdev overswarm-mesh",
)


def test_changes_by_others_are_reverted(ingress: Ingress) -> None:
    """In the router and on the host."""
    ingress.task(ingress.pair.two, "10.0.1.12", "b")
    ingress.record(ingress.pair.two, "10.0.1.12")
    one, two = ingress.pair.one, ingress.pair.two
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080) == ("b", CLIENT)
    for count, edit in enumerate(EDITS, 1):
        ingress.pair.inside(two, edit)
        ingress.pair.await_drift(two, count)
        two.call(balancers.mesh_refresh)
        assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080) == ("b", CLIENT), (
            edit
        )
    one.sh("nft flush chain inet overswarm-ports prerouting")
    ingress.pair.await_drift(one)
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080) == ("b", CLIENT)


@pytest.mark.long
def test_a_host_that_did_not_forward_packets_forwards_only_ours(ingress: Ingress) -> None:
    """When the node leaves the cluster, everything is as before."""
    one = ingress.pair.one
    ingress.client.sh("ip route add 192.0.2.2 via 198.51.100.1")
    ingress.pair.two.sh("ip route add 198.51.100.0/24 via 192.0.2.1")
    assert ingress.client.ping("192.0.2.2", timeout=0.3) == 0
    assert one.call(shell.read, "/proc/sys/net/ipv4/ip_forward") == "2377"
    one.mesh.destroy()
    assert one.call(shell.read, "/proc/sys/net/ipv4/ip_forward") == "0"
    assert not {"overswarm-ports", "overswarm-mesh"} & set(one.sh("nft list tables").split())
    assert "ovmesh0" not in one.sh("ip -o link")


@pytest.mark.long
def test_a_client_learns_that_the_backends_node_has_a_smaller_mtu(ingress: Ingress) -> None:
    two = ingress.pair.two
    two.plane.put_network(replace(ingress.net, mtu=1300))
    ingress.task(two, "10.0.1.12", "b")
    ingress.record(two, "10.0.1.12")
    for family, entry in ((socket.AF_INET, "198.51.100.1"), (socket.AF_INET6, "2001:db8:1::1")):
        with in_netns(ingress.client.netns), socket.socket(family, socket.SOCK_DGRAM) as client:
            client.settimeout(20)
            client.connect((entry, 30080))
            client.send(bytes(1350))
            with pytest.raises(OSError, match="Message too long"):
                client.recv(99)
            client.send(bytes(1350))
            assert client.recv(99).startswith(b"b ")
