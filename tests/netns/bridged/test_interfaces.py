"""A container on a bridged network has the interface that a plain Linux bridge would give it."""

from __future__ import annotations

import ipaddress
import select
import socket
from dataclasses import replace

import pytest
from support.namespaces import dataplanes, packets
from support.namespaces.overlay import network_of
from support.namespaces.segments import taps
from support.waiting import eventually

from swarm.errors import ConflictError
from swarm.linux.netns import in_netns

SUBNETS = ("10.0.1.0/24", "fd00:1::/64")
ADDRESSES = ("10.0.1.2/24", "fd00:1::2/64")
MAC = "02:42:0a:00:01:02"
NEW_MAC = "06:00:00:00:00:99"
ARP = 0x0806
ALL_TYPES = 3
SYSCTLS = "cd /proc/sys/net; grep -rs . ipv[46]/conf ipv[46]/neigh ipv4/ip_forward | sort"
CONFIGURATION = (
    "ip -br link | tr -s ' ' | cut -d' ' -f1,3 | sed 's/@if[0-9]*//'; ip -o link | cut -d' ' -f5; "
    "ip -o addr show scope global | tr -s ' ' | cut -d' ' -f2,4; ip route; ip rule; "
    "ip -6 route | sed /^fe80/d; ip neigh show nud permanent"
)


def on_plain_bridge(world, box, addresses):
    switch = world.container()
    switch.sh(
        "ip link add br0 up type bridge; ip link add port up master br0 type veth "
        f"peer name eth0 address {MAC} mtu 1450 netns {box.process.pid}"
    )
    box.sh("ip link set lo up; ip link set eth0 up")
    for address in addresses:
        box.sh(f"ip addr add {address} dev eth0 {'nodad' if ':' in address else 'broadcast +'}")


def sent_frames(sock):
    """Return the ARP requests that a container has sent, and its kinds of other frames."""
    requests, kinds = [], set()
    while select.select([sock], [], [], 0)[0]:
        frame, (interface, ether_type, direction, *_) = sock.recvfrom(2000)
        if (interface, direction) != ("eth0", socket.PACKET_OUTGOING):
            continue
        if ether_type == ARP:
            requests.append(frame)
        else:  # the Ethernet header, IPv6's next header, and the ICMP type
            kinds.add((frame[:14], frame[20], frame[54]))
    return requests, kinds


@pytest.mark.long
@pytest.mark.parametrize("versions", [1, 2], ids=["ipv4", "dual-stack"])
def test_sysctls_and_frames_equal_those_on_a_plain_bridge(world, request, versions):
    net = network_of(1, *SUBNETS[:versions], l2=True)
    node, _ = world.pair(net, planes=1)
    ours, plain = boxes = world.container(), world.container()
    sockets = []
    for box in boxes:
        with in_netns(box.netns):
            sockets += [socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_TYPES))]
        request.addfinalizer(sockets[-1].close)
    world.attach(node, net, *ADDRESSES[:versions], container=ours)
    on_plain_bridge(world, plain, ADDRESSES[:versions])
    assert ours.sh(SYSCTLS) == plain.sh(SYSCTLS)

    def is_done(box):
        has_solicited = box.sh("grep OutRouterSolicits /proc/net/snmp6").split()[1] != "0"
        return has_solicited and "FAILED" in box.sh("ip neigh show 10.0.1.99")

    for box in boxes:
        assert box.ping("10.0.1.99", timeout=0.01) == 0
    eventually(lambda: all(map(is_done, boxes)), True)
    frames, expected = map(sent_frames, sockets)
    assert all(expected)
    assert frames == expected
    assert ours.sh(CONFIGURATION) == plain.sh(CONFIGURATION)


def test_a_container_can_be_the_router_at_fe80_1(segment):
    segment.c.sh("ip addr add fe80::1/64 dev eth0 nodad")
    segment.c.call(packets.advertise, "fe80::1", "eth0")
    eventually(lambda: "via fe80::1 dev eth0 proto ra" in segment.a.sh("ip -6 route"), True)
    segment.a.sh("ip neigh flush dev eth0; ping -c 1 -W 10 -I fd00:1::2 fe80::1%eth0")
    assert "02:42:0a:00:01:04" in segment.a.sh("ip neigh show fe80::1")


@pytest.mark.parametrize(
    ("tag", "sender", "target"),
    [
        ("", "10.0.1.2", "10.0.1.2"),
        ("", "0.0.0.0", "10.0.1.3"),
        ("8100 0000", "10.0.1.2", "10.0.1.3"),
    ],
    ids=["announcement", "probe", "vlan"],
)
def test_only_ordinary_arp_requests_are_answered_by_the_host(segment, tag, sender, target):
    segment.b.sh("ip addr flush dev eth0")  # so any answer would be the host's
    mac = MAC.replace(":", "")
    request = bytes.fromhex(f"0001 0800 0604 0001 {mac}") + socket.inet_aton(sender)
    request += bytes(6) + socket.inet_aton(target)
    with taps(segment.a, segment.b, segment.c, ether_type=ARP) as (a, b, c):
        a.socket.send(bytes.fromhex(f"ffffffffffff {mac} {tag} 0806") + request)
        assert (b.take(1), c.take(1), a.take()) == ([request], [request], [])


def test_a_container_keeps_its_changes_through_checks_and_restarts(segment):
    changes = {
        segment.a: "ip addr flush dev eth0; ip addr add 192.168.7.7/24 dev eth0",
        segment.b: "ip link set eth0 down; ip link set eth0 name lan mtu 1300",
        segment.c: "ip route del 10.1.1.0/24; ip route replace 10.0.1.0/24 via 10.0.1.9",
        segment.d: "sysctl -w net.ipv6.conf.all.disable_ipv6=1; ip link set lo down",
    }
    for box, command in changes.items():
        box.sh(command)
    before = [box.sh(f"{SYSCTLS}; {CONFIGURATION}") for box in changes]
    assert segment.drift() == [0, 0]
    for node in segment.nodes:
        node.restart()
        assert not node.plane.reconcile(segment.world.wanted(node, segment.net)).failed
    assert [box.sh(f"{SYSCTLS}; {CONFIGURATION}") for box in changes] == before


@pytest.mark.parametrize(
    "command",
    [
        f"ip link set eth0 address {NEW_MAC}",
        f"ip addr flush dev eth0; ip link add up0 link eth0 address {NEW_MAC} up type macvlan",
        f"ip addr flush dev eth0; ip link add up0 address {NEW_MAC} up type bridge",
    ],
    ids=["interface", "macvlan", "bridge"],
)
def test_an_assigned_address_can_get_another_mac(segment, command):
    world, a, one = segment.world, segment.a, segment.one
    assert segment.b.ping("10.0.1.2") == segment.c.ping("10.0.1.2") == 1
    if "bridge" in command:
        command += "; ip link set eth0 master up0"
    if "up0" in command:
        command += "; ip addr add 10.0.1.2/24 dev up0"
    a.sh(command)
    (_, endpoint), (_, other), *_ = world.endpoints.values()
    one.plane.check()
    assert one.call(dataplanes.plane_new_macs) == {endpoint.id: NEW_MAC}
    with pytest.raises(ConflictError, match="in use on network net1"):
        one.plane.settle(replace(endpoint, mac=other.mac))
    endpoint = replace(endpoint, mac=NEW_MAC)
    one.plane.settle(endpoint)
    world.endpoints[endpoint.id] = (one, endpoint)
    segment.gossip()
    for box in (segment.b, segment.c):
        assert box.call(packets.ping_until, "10.0.1.2", 10)
    assert segment.drift() == [0, 0]
    one.plane.detach(endpoint.id)
    assert segment.drift() == [0, 0]


def test_a_new_subnet_is_added_to_a_rearranged_container(segment):
    a = segment.a
    a.sh("ip link set eth0 down; ip link set eth0 name lan up")  # this removes the added routes
    larger = network_of(1, "10.0.1.0/24", "10.1.1.0/24", "fd00:1::/64", "10.2.1.0/24", l2=True)
    segment.one.plane.put_network(larger)
    assert a.sh("ip route | cut -d' ' -f1").split() == ["10.0.1.0/24", "10.2.1.0/24"]
    assert segment.drift() == [0, 0]


def test_a_container_on_both_kinds_chooses_its_default_route(world):
    routed, bridged = network_of(2), network_of(1, l2=True)
    node, _ = world.pair(routed, bridged, planes=1)
    box = world.attach(node, routed, "10.0.2.2/24", out=True)
    world.attach(node, bridged, "10.0.1.2/24", container=box, ifname="eth1")
    box.sh("ip route replace default via 10.0.1.9; ip addr flush dev eth0")
    assert node.plane.check().drift == 1
    assert box.sh("ip route show default").strip() == "default via 10.0.1.9 dev eth1"
    assert box.ping("10.0.2.1") == box.ping("10.0.1.1") == 1
    retries = box.sh("cd /proc/sys/net/ipv4/neigh; cat eth[01]/mcast_solicit")
    assert retries.split() == ["50", "3"]


def test_an_unmanaged_outbound_interface_follows_a_new_gateway(world):
    net = network_of(1, l2=True)
    node, _ = world.pair(net, planes=1)
    box = world.attach(node, net, "10.0.1.2/24", out=True)
    old = box.sh("ip route show default").split()[2]
    node.sh(f"ip route add {ipaddress.ip_interface(f'{old}/24').network} dev eth0")
    assert not node.plane.check().failures
    assert box.sh("ip route show default").split()[2] != old
    assert box.call(packets.ping_until, str(node.vtep), 10)


@pytest.mark.parametrize("l2", [False, True])
@pytest.mark.parametrize(
    "setting",
    ["ipv6.conf.eth0.accept_ra=2 ipv6.conf.eth0.accept_dad=1 ipv4.neigh.eth0.mcast_solicit=3",
     "ipv6.conf.eth0.disable_ipv6=1"],
)  # fmt: skip
def test_the_users_sysctls_survive_the_setup_and_repairs(world, l2, setting):
    net = network_of(1, *SUBNETS, l2=l2)
    node, _ = world.pair(net, planes=1)
    box = world.container()
    values = dict(item.split("=") for item in setting.split())
    endpoint = world.endpoint(net, box, *ADDRESSES)
    node.plane.attach(replace(endpoint, netns="", ifname="moving"))
    node.sh(f"ip link set moving netns {box.process.pid}")  # as dockerd does
    box.sh("ip link set moving name eth0 up")
    for name, value in values.items():
        box.sh(f"sysctl -w net.{name}={value}")
    names = frozenset(name.replace(".eth0", "") for name in values)
    node.plane.settle(replace(endpoint, user_sysctls=names))
    assert box.ping("10.0.1.1") == 1
    values["ipv4.neigh.eth0.retrans_time_ms"] = "700"
    box.sh("sysctl -w net.ipv4.neigh.eth0.retrans_time_ms=700; ip link set eth0 down")
    assert [node.plane.check().drift for _ in range(2)] == [int(not l2), 0]
    assert {name: box.sh(f"sysctl -n net.{name}").strip() for name in values} == values


@pytest.mark.parametrize("l2", [False, True])
def test_a_container_gets_1_instead_of_the_hosts_forwarding_marker(world, l2):
    net = network_of(1, *SUBNETS, l2=l2)
    node, _ = world.pair(net, planes=1)
    switches = ("ipv4.ip_forward", "ipv6.conf.all.forwarding")
    chosen = {
        "ipv4.conf.lo.forwarding": "0",
        "ipv6.conf.lo.forwarding": "0",
        "ipv4.conf.all.accept_redirects": "1",
    }
    for number, (before, after) in enumerate((("2377", "1"), ("0", "0"), ("2", "2")), 11):
        box = world.container()
        for name, value in (dict.fromkeys(switches, before) | chosen).items():
            box.sh(f"sysctl -w net.{name}={value}")
        world.attach(node, net, f"10.0.1.{number}/24", container=box)
        wanted = dict.fromkeys((*switches, "ipv4.conf.eth0.forwarding"), after) | chosen
        assert {name: box.sh(f"sysctl -n net.{name}").strip() for name in wanted} == wanted
