"""Outbound access: containers reach the world outside the overlay, and the host stays as it was."""

from __future__ import annotations

import re
from dataclasses import replace
from ipaddress import IPv4Network
from typing import Any

import pytest
from support.namespaces import dataplanes, packets
from support.namespaces.overlay import Overlay
from support.namespaces.peers import set_peers

from agent.dataplane import WantedState
from swarm.errors import ConflictError
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.netns

OUTSIDE, OUTSIDE6 = "192.0.2.2", "2001:db8:ffff::9"
POOL6 = "fd6f:7673:7761:726d::"
STATE = (
    "ip -o link | cut -d: -f2; ip -6 addr | grep inet6 | sed 's/ tentative//; s/ *$//'; "
    "ip -6 route | sed s/expires.*sec//; ip route; nft list ruleset; "
    "cd /proc/sys/net/ipv6/conf; for d in *; do echo $d $(cat $d/forwarding $d/accept_ra); done; "
    "cat /proc/sys/net/ipv4/ip_forward"
)


class OutboundHosts:
    """A host with an IPv4 and IPv6 network, and another host outside the overlay."""

    def __init__(self, world: Overlay, network: Any) -> None:
        self.world = world
        self.net = network(1, "10.0.1.0/24", "fd00:1::/64")
        self.host, self.outside = world.pair(planes=0)
        self.host.sh("ip -6 addr add 2001:db8:1::1/64 dev eth0 nodad")
        self.outside.sh(
            f"ip -6 addr add 2001:db8:1::2/64 dev eth0 nodad; ip link set lo up; "
            f"ip -6 addr add {OUTSIDE6}/128 dev lo nodad"
        )
        self.host.sh("ip -6 route add default via 2001:db8:1::2")

    def start(self) -> None:
        self.host.start()
        self.host.plane.put_network(self.net)

    def attach(
        self, number: int, *, v6: bool = True, net: Any = None, container: Any = None
    ) -> Any:
        """Attach a container with outbound access."""
        net = net or self.net
        subnets = net.subnets if v6 else net.subnets[:1]
        addresses = [
            f"{subnet.cidr.network_address + number}/{subnet.cidr.prefixlen}" for subnet in subnets
        ]
        return self.world.attach(self.host, net, *addresses, container=container, out=True)

    def detach_all(self) -> None:
        """Detach all containers and remove the network."""
        for _, endpoint in self.world.endpoints.values():
            self.host.plane.detach(endpoint.id)
        self.host.plane.remove_network(self.net.id)

    def neighbour(self) -> Any:
        """Return another machine whose default route leads to the host."""
        other = self.world.container()
        self.host.sh(
            f"ip link add t0 type veth peer name t0 netns {other.process.pid}; ip link set t0 up; "
            "ip addr add 198.51.100.1/24 dev t0; ip -6 addr add 2001:db8:3::1/64 dev t0 nodad"
        )
        other.sh(
            "ip link set t0 up; ip addr add 198.51.100.2/24 dev t0; "
            "ip -6 addr add 2001:db8:3::2/64 dev t0 nodad; "
            "ip route add default via 198.51.100.1; ip -6 route add default via 2001:db8:3::1"
        )
        self.outside.sh(
            "ip route add 198.51.100.0/24 via 192.0.2.1; "
            "ip -6 route add 2001:db8:3::/64 via 2001:db8:1::1"
        )
        return other


@pytest.fixture
def site(world: Overlay, network: Any) -> OutboundHosts:
    return OutboundHosts(world, network)


def test_a_container_reaches_the_outside_with_the_hosts_address(site: OutboundHosts) -> None:
    """Nothing outside reaches it unasked, nor do containers reach each other this way."""
    site.start()
    a, b = site.attach(2), site.attach(3)
    for address, seen in ((OUTSIDE6, "2001:db8:1::1"), (OUTSIDE, "192.0.2.1")):
        site.outside.call(packets.serve, address)
        assert a.call(packets.fetch, address, 1_000_000) == (seen, 1_000_000)
        assert b.ping(address, size=1500, timeout=5) == 1
        assert a.call(packets.segment, address) <= 1460
    site.outside.sh(
        f"ip route add 172.30.0.0/16 via 192.0.2.1; ip -6 route add {POOL6}/64 via 2001:db8:1::1"
    )
    for prefix, length, overlay in (("172.30.192.", 32, "10.0.1.3"), (POOL6, 64, "fd00:1::3")):
        assert f"{prefix}2/{length}" in a.sh("ip addr show dev gw0")
        assert a.ping(overlay, timeout=5) == 1, "the overlay is as before"
        assert a.ping(f"{prefix}3", timeout=0.1) == 0
        assert site.outside.ping(f"{prefix}2", timeout=0.1) == 0
    site.attach(4, v6=False)
    disabled = site.host.sh("sysctl -a -r 'ipv6.conf.gw.*disable_ipv6'")
    assert "disable_ipv6 = 1" in disabled, "without IPv6 in the overlay there is none outside"


@pytest.mark.long
def test_a_firewall_that_is_reloaded_interrupts_nothing_for_long(
    watching: None, site: OutboundHosts
) -> None:
    """The next periodic check is an hour away; the kernel's notification starts one."""
    site.start()
    a = site.attach(2)
    site.outside.call(packets.serve, OUTSIDE)
    site.host.sh("nft flush ruleset")
    # A connection that begins before the rule is back may be tracked without address translation
    # for good.
    wait_until(
        lambda: "masquerade" in site.host.sh("nft list ruleset"),
        seconds=10,
        what="the rules stay away",
    )
    assert a.call(packets.fetch, OUTSIDE, 1_000) == ("192.0.2.1", 1_000)


def test_a_host_that_did_not_forward_does_not_become_a_router(site: OutboundHosts) -> None:
    site.start()
    site.attach(2)
    other = site.neighbour()
    for near, far in (("198.51.100.1", OUTSIDE), ("2001:db8:3::1", OUTSIDE6)):
        assert other.ping(near, timeout=5) == 1
        assert other.ping(far, timeout=0.3) == 0


@pytest.mark.long
@pytest.mark.parametrize("is_running", [True, False])
def test_only_the_sysctl_decides_whether_a_host_routes(site: OutboundHosts, is_running) -> None:
    """A flush and a late bridge do not open it, and the advice does."""

    def meanwhile(command):
        if is_running:
            site.host.sh(command)
            site.host.plane.check()
        else:
            site.host.stop()
            site.host.sh(command)
            site.host.start()
            site.host.plane.reconcile(WantedState(networks=(site.net,), endpoints=(endpoint,)))

    def advised():
        remedies = " ".join(problem.remedy for problem in site.host.plane.preflight())
        return re.findall(r"should route, set (\S+)", remedies)

    site.start()
    site.attach(2)
    ((_, endpoint),) = site.world.endpoints.values()
    other = site.neighbour()
    assert advised() == []
    meanwhile("nft flush ruleset; ip link add br-lan up type bridge")
    assert "br-lan" in site.host.sh("nft list set inet overswarm-forward bridges")
    for near, far in (("198.51.100.1", OUTSIDE), ("2001:db8:3::1", OUTSIDE6)):
        assert other.ping(near, timeout=5) == 1
        assert other.ping(far, timeout=0.3) == 0
        (setting,) = advised()
        meanwhile(f"sysctl -w {setting}")
        assert other.call(packets.ping_until, far, packets.PATIENCE)
    assert "overswarm-forward" not in site.host.sh("nft list tables")
    meanwhile("sysctl -w net.ipv4.ip_forward=0")
    assert site.host.sh("sysctl -n net.ipv4.ip_forward").strip() == "2377"
    assert other.ping(OUTSIDE, timeout=0.3) == 0


@pytest.mark.long
def test_an_engine_that_is_started_later_can_use_its_bridge(site: OutboundHosts) -> None:
    """Its containers reach the outside, which reaches only their published ports."""
    site.host.sh("ip link add br-lan type bridge; ip link set br-lan up")
    site.start()
    site.attach(2)
    theirs = site.world.container()
    site.host.sh(
        "ip link add cni0 type bridge; ip addr add 172.17.0.1/16 dev cni0; ip link set cni0 up; "
        f"ip link add v0 type veth peer name eth0 netns {theirs.process.pid}; "
        "ip link set v0 master cni0 up; nft add table ip theirs; "
        "nft 'add chain ip theirs out { type nat hook postrouting priority 100; }'; "
        "nft 'add chain ip theirs in { type nat hook prerouting priority -100; }'; "
        "nft add rule ip theirs out ip saddr 172.17.0.0/16 masquerade; "
        "nft add rule ip theirs in tcp dport 8080 dnat to 172.17.0.2:7777"
    )
    theirs.sh(
        "ip link set lo up; ip link set eth0 up; ip addr add 172.17.0.2/16 dev eth0; "
        "ip route add default via 172.17.0.1"
    )
    site.outside.sh("ip route add 172.17.0.0/16 via 192.0.2.1")
    assert theirs.ping(OUTSIDE, timeout=5) == 1
    assert site.outside.ping("172.17.0.2", timeout=0.3) == 0
    theirs.call(packets.serve, "172.17.0.2")
    connect = "timeout 5 bash -c '</dev/tcp/192.0.2.1/8080' && echo connected"
    assert site.outside.sh(connect).strip() == "connected"
    # A bridge that was there before is one of the host's own interfaces.
    assert "br-lan" in site.host.sh("nft list set inet overswarm-forward bridges")


@pytest.mark.long
def test_a_host_that_was_a_router_stays_one(site: OutboundHosts) -> None:
    """It forwards for others while containers have outbound access, and afterwards."""
    site.host.sh("sysctl -qw net.ipv6.conf.all.forwarding=1 net.ipv6.conf.eth0.accept_ra=2")
    clean = site.host.sh(STATE)
    site.start()
    site.attach(2)
    assert site.neighbour().ping(OUTSIDE6, timeout=5) == 1
    site.host.sh("ip link del t0")
    site.detach_all()
    assert site.host.sh(STATE) == clean


def test_a_container_can_forge_neither_its_address_nor_vxlan_packets(site: OutboundHosts) -> None:
    """Its packets leave with the tunnel address, which other nodes trust."""
    site.start()
    a = site.attach(2)
    a.sh(f"ip -6 addr add {POOL6}77/128 dev gw0 nodad")
    for source, target, port, arrives in (
        ("172.30.192.2", OUTSIDE, 4790, True),
        ("172.30.192.2", OUTSIDE, 4789, False),
        (f"{POOL6}2", OUTSIDE6, 4790, True),
        (f"{POOL6}2", OUTSIDE6, 4789, False),
        (f"{POOL6}77", OUTSIDE6, 4790, False),
    ):
        site.outside.call(packets.udp_count_start, target, port)
        a.call(packets.send_udp, source, target, port)
        assert bool(site.outside.call(packets.finish, "count")) is arrives, (source, port)
    device = site.host.sh("ip -o link show group 28534 | grep -o gw[0-9a-f]*").strip()
    assert site.host.sh(f"cat /proc/sys/net/ipv6/conf/{device}/accept_ra").strip() == "0"
    assert "fe80" not in site.host.sh(f"ip -6 addr show dev {device}")


@pytest.mark.long
def test_without_a_route_on_the_host_a_connection_fails_at_once(site: OutboundHosts) -> None:
    """As on the host itself: programs continue with IPv4 without waiting."""
    site.host.sh("ip -6 route del default")
    site.start()
    a = site.attach(2)
    assert a.call(packets.refusal, OUTSIDE6) == "ENETUNREACH"
    assert a.call(packets.refusal, OUTSIDE) == "ECONNREFUSED"


@pytest.mark.long
def test_the_ipv6_configuration_of_the_host_stays(site: OutboundHosts) -> None:
    """Its interfaces do not become a router's, and keep a default route from an advertisement."""
    site.host.sh("ip -6 route del default")
    site.outside.sh(
        "sysctl -qw net.ipv6.conf.eth0.forwarding=1; ip -6 addr add fe80::99/64 dev eth0 nodad"
    )
    site.outside.call(packets.advertise, "fe80::99", "eth0")
    site.host.sh(
        "for i in $(seq 300); do ip -6 route show default | grep -q . && break; sleep 0.01; done"
    )
    parts = (
        "cd /proc/sys/net/ipv6/conf; for d in lo eth0 default; "
        "do cat $d/forwarding $d/accept_ra; done"
    )
    before, clean = site.host.sh(parts), site.host.sh(STATE)
    assert before.split() == ["0", "1"] * 3
    site.start()
    site.attach(2)
    assert site.host.sh("cat /proc/sys/net/ipv6/conf/all/forwarding").strip() == "2377"
    assert site.host.sh(parts) == before
    assert "proto ra" in site.host.sh("ip -6 route show default")
    site.outside.call(packets.serve, OUTSIDE6)
    assert site.attach(3).call(packets.fetch, OUTSIDE6)[0] == "2001:db8:1::1"
    site.detach_all()
    assert site.host.sh(STATE) == clean


def test_each_link_has_its_own_mac(site: OutboundHosts) -> None:
    site.start()
    containers = [site.attach(2), site.attach(3)]
    macs = site.host.sh("ip -br link | awk '/^gw/ { print $3 }'").split()
    assert len(set(macs)) == 2
    for address in (OUTSIDE, OUTSIDE6):
        site.outside.call(packets.serve, address)
        for container in containers:
            assert container.call(packets.fetch, address, 1000)[1] == 1000


def test_outbound_access_survives_a_restart_and_is_repaired(
    site: OutboundHosts, network: Any
) -> None:
    """Addresses in use are kept in any order.

    A container has outbound access through one network.
    """
    clean = site.host.sh(STATE)
    site.start()
    containers = [site.attach(number) for number in (2, 3, 4)]
    endpoints = [endpoint for _, endpoint in site.world.endpoints.values()]
    for address in (OUTSIDE, OUTSIDE6):
        site.outside.call(packets.serve, address)
    site.host.plane.detach(endpoints[0].id)
    containers[2].call(packets.stream_start, OUTSIDE6)
    site.host.restart()
    wanted = WantedState(networks=(site.net,), endpoints=(endpoints[2], endpoints[1]))
    assert site.host.plane.reconcile(wanted).operations == 0
    assert site.host.plane.check().drift == 0
    assert containers[2].call(packets.finish, "stream") > 0
    for damage in (
        "nft delete table inet overswarm; sysctl -qw net.ipv6.conf.all.forwarding=0",
        "ip link del $(ip -o link show group 28534 | grep -o gw[0-9a-f]* | head -1)",
    ):
        site.host.sh(damage)
        containers[1].sh("ip -6 route del default || true")
        assert site.host.plane.check().drift > 0
        assert site.host.plane.check().drift == 0
        for container in containers[1:]:
            assert container.call(packets.fetch, OUTSIDE, 1000) == ("192.0.2.1", 1000)
            assert container.call(packets.fetch, OUTSIDE6)[0] == "2001:db8:1::1"
    second = network(2, "10.0.2.0/24")
    site.host.plane.put_network(second)
    with pytest.raises(ConflictError):
        site.attach(2, net=second, container=containers[1])
    site.host.plane.remove_network(second.id)
    site.detach_all()
    assert site.host.sh(STATE) == clean


def test_an_internal_network_has_no_outbound_access(site: OutboundHosts, network: Any) -> None:
    site.start()
    internal = network(3, "10.0.3.0/24", "fd00:3::/64", internal=True)
    site.host.plane.put_network(internal)
    container = site.attach(2, net=internal)
    assert container.call(packets.refusal, OUTSIDE6) == "ENETUNREACH"
    assert container.call(packets.refusal, OUTSIDE) == "ENETUNREACH"
    assert "default" not in container.sh("ip -6 route; ip route")


def test_a_check_before_the_takeover_removes_nothing(site: OutboundHosts) -> None:
    """A restarted agent may be asked to repair rules before it knows its networks."""
    site.start()
    a = site.attach(2)
    site.outside.call(packets.serve, OUTSIDE)
    before = site.host.sh(STATE)
    site.host.restart()
    assert site.host.plane.check().drift == 0
    site.host.plane.set_members([], complete=False)
    assert site.host.sh(STATE) == before
    assert a.call(packets.fetch, OUTSIDE, 1_000) == ("192.0.2.1", 1_000)


@pytest.mark.long
def test_a_site_network_around_the_pool_stays_reachable(site: OutboundHosts) -> None:
    """The range is behind the default route, where the agent cannot detect it.

    Interfaces with names like ours are kept.
    """
    site.outside.sh("ip addr add 172.30.0.1/32 dev lo; ip addr add 172.30.200.5/32 dev lo")
    site.host.sh(f"ip route add default via {OUTSIDE}; ip link add gw-lan type veth peer name lan")
    site.start()
    a = site.attach(2)
    for address in ("172.30.0.1", "172.30.200.5"):
        site.outside.call(packets.serve, address)
        for client in (site.host, a):
            assert client.call(packets.fetch, address, 10) == ("192.0.2.1", 10)
    site.host.plane.check()
    assert "gw-lan" in site.host.sh("ip link")


@pytest.mark.long
def test_an_address_from_a_former_pool_stays_and_its_prefix_is_repaired(
    site: OutboundHosts,
) -> None:
    site.outside.sh("ip addr add 172.30.0.1/32 dev lo")
    site.outside.call(packets.serve, OUTSIDE)
    site.outside.call(packets.serve, "172.30.0.1")
    site.host.settings = replace(site.host.settings, outbound_pool=IPv4Network("172.30.0.0/16"))
    site.start()
    a = site.attach(2)
    a.sh("ip addr add 172.30.0.2/16 dev gw0; ip addr del 172.30.0.2/32 dev gw0")
    a.call(packets.stream_start, OUTSIDE)
    site.host.sh(f"ip route add 172.30.0.0/16 via {OUTSIDE}")
    site.host.settings = replace(site.host.settings, outbound_pool=None)
    site.host.restart()
    assert site.host.plane.reconcile(site.world.wanted(site.host, site.net)).failed == ()
    assert site.host.plane.check().drift == 0
    assert a.call(packets.finish, "stream") > 0
    assert "172.30.0.2/32" in a.sh("ip addr")
    for client in (site.host, a):
        assert client.call(packets.fetch, "172.30.0.1", 10) == ("192.0.2.1", 10)


@pytest.mark.long
def test_our_own_changes_cause_no_check(site: OutboundHosts) -> None:
    site.start()
    site.attach(2)
    site.host.call(dataplanes.plane_changes)
    site.attach(3)
    _, endpoint = list(site.world.endpoints.values())[-1]
    site.host.plane.detach(endpoint.id)
    for peers in (site.world.peers_of(site.outside, endpoint), ()):
        site.host.in_worker(set_peers, site.net.id, peers)
    assert site.host.call(dataplanes.plane_changes) == (set(), set())


@pytest.mark.long
@pytest.mark.parametrize(
    "setup", ["true", "sysctl -w net.ipv4.ip_forward=1; iptables -P FORWARD DROP"]
)
def test_an_interface_that_is_named_like_ours_stays_closed(world, network, setup):
    site = OutboundHosts(world, network)
    neighbour = site.neighbour()
    site.host.sh(f"ip link set t0 down; ip link set t0 name gwlan up; {setup}")
    site.start()
    assert site.attach(2).call(packets.ping_until, OUTSIDE, packets.PATIENCE)
    assert neighbour.call(packets.ping_until, "198.51.100.1", packets.PATIENCE)
    assert neighbour.ping(OUTSIDE, timeout=0.2) == 0
    assert site.host.plane.check().drift == 0


def test_udev_may_relax_the_reverse_path_filter(world, network):
    """That is no drift, and a container still cannot use another address."""
    site = OutboundHosts(world, network)
    site.start()
    container = site.attach(2)
    site.host.sh("for file in /proc/sys/net/ipv4/conf/gw*/rp_filter; do echo 2 >$file; done")
    assert site.host.plane.check().drift == 0
    container.sh("ip addr add 192.0.2.77/32 dev gw0")
    site.outside.call(packets.udp_count_start, OUTSIDE)
    assert container.call(packets.ping_until, OUTSIDE, packets.PATIENCE)
    container.call(packets.send_udp, "192.0.2.77", OUTSIDE)
    assert container.call(packets.ping_until, OUTSIDE, packets.PATIENCE)
    assert site.outside.call(packets.finish, "count") == []


def test_the_routing_mesh_keeps_its_rules_when_the_last_container_leaves(world, network) -> None:
    site = OutboundHosts(world, network)
    site.start()
    site.attach(2)
    # Nothing repairs this table, so even a brief deletion shows.
    site.host.sh("nft add table inet overswarm-mesh")
    site.detach_all()
    assert "overswarm-mesh" in site.host.sh("nft list tables")
    site.host.plane.destroy()
    assert "overswarm-mesh" not in site.host.sh("nft list tables")


def test_a_query_from_the_data_path_port_gets_its_answer(site: OutboundHosts) -> None:
    """Masquerading can choose that port. Tunnels send from 1024 upwards, and are never replies."""
    site.start()
    container = site.attach(2)
    for port in (53, 1023, 1024):
        site.outside.call(packets.serve, OUTSIDE, port)
    assert container.call(packets.udp_from_port, 4789, OUTSIDE, 53)
    assert container.call(packets.udp_from_port, 4789, OUTSIDE, 1023)
    assert not container.call(packets.udp_from_port, 4789, OUTSIDE, 1024, 0.5)


def test_a_reply_to_the_data_path_port_never_gets_the_hosts_address(site: OutboundHosts) -> None:
    """Otherwise, a server behind a published port could send VXLAN packets as this node."""
    site.start()
    server = site.neighbour()
    server.call(packets.serve, "198.51.100.2", 53)
    site.host.sh(
        "echo 1 > /proc/sys/net/ipv4/ip_forward; nft 'add table ip published;"
        " add chain ip published requests { type nat hook prerouting priority -100; };"
        " add rule ip published requests udp dport 53 dnat to 198.51.100.2'"
    )
    assert site.outside.call(packets.udp_from_port, 4790, "192.0.2.1", 53)
    assert not site.outside.call(packets.udp_from_port, 4789, "192.0.2.1", 53, 0.5)
