"""The host's firewall and its own VXLAN tunnels share the data path port."""

from __future__ import annotations

import pytest
from support.namespaces import packets
from support.namespaces.overlay import network_of
from support.waiting import eventually

from agent.dataplane import names
from swarm.errors import ConflictError

pytestmark = pytest.mark.netns

NET, VNI = network_of(1), 4112
NOBODY = "setpriv --reuid 65534"
IPTABLES = """for chain in INPUT OUTPUT; do
    {0} -A $chain -m conntrack --ctstate INVALID,UNTRACKED -j DROP
    {0} -A $chain -p udp --dport 4789 -m conntrack --ctstate NEW -j ACCEPT
    {0} -P $chain DROP
done"""
NFTABLES = """for hook in input output; do nft "table inet site { chain $hook {
    type filter hook $hook priority 0; policy drop
    meta l4proto ipv6-icmp accept; udp dport 4789 ct state new accept; }; }"
done"""
NAT = """iptables -t nat -A POSTROUTING -j SNAT --to 192.0.2.99
iptables -t nat -A PREROUTING -j DNAT --to 192.0.2.98"""


def connect(world, one, two):
    """Return a container on the first node; 10.0.1.3 is a server on the second."""
    client = world.attach(one, NET, "10.0.1.2/24")
    world.attach(two, NET, "10.0.1.3/24").call(packets.serve, "10.0.1.3")
    world.gossip()
    return client


def add_tunnel(node, other, vni):
    node.sh(
        f"ip link add site up type vxlan id {vni} dstport 4789 remote {other.vtep}; "
        f"ip addr add 198.18.0.{node.vtep.packed[-1]}/24 dev site"
    )


def rejected(node, chain):
    listing = node.sh(f"nft list chain inet {names.TUNNEL_TABLE} {chain}")
    return int(listing.partition("counter packets ")[2].split()[0])


def header(vni, flags=8):
    return bytes([flags, 0, 0, 0]) + (vni << 8).to_bytes(4)


@pytest.mark.parametrize(
    ("rules", "v6"),
    [
        pytest.param(IPTABLES.format("iptables-nft") + "\n" + NAT, False, id="iptables-nat"),
        pytest.param(
            IPTABLES.format("iptables-legacy"), False, id="legacy", marks=pytest.mark.release
        ),
        pytest.param(NFTABLES, True, id="nftables"),
    ],
)
def test_a_stateful_firewall_admits_many_connections_with_few_entries(world, rules, v6):
    one, two = world.pair(NET, v6=v6)
    two.sh(rules)
    client = connect(world, one, two)
    assert client.call(packets.fetch, "10.0.1.3", 1_000_000) == ("10.0.1.2", 1_000_000)
    for _ in range(200):
        client.call(packets.fetch, "10.0.1.3")
    entries = two.sh("cat /proc/net/nf_conntrack").count("dport=4789 ")
    hosts_see_handshakes = v6 or not world.fast_path
    fewest = names.SOURCE_PORTS_IN_USE if hosts_see_handshakes else 0
    # Recent kernels include the end of a device's range.
    assert fewest < entries <= 2 * (names.SOURCE_PORTS_IN_USE + 1)


@pytest.mark.parametrize("v6", [False, True])
def test_icmp_errors_about_tunnel_packets_are_related(world, v6):
    one, two = world.pair(NET, v6=v6)
    client = connect(world, one, two)
    rule = "nft 'table inet site { chain c { type filter hook input priority 0; %s; }; }'"
    one.sh(rule % "ct state related counter")
    two.sh(rule % "udp dport 4789 reject")
    client.call(packets.send_payload, "10.0.1.3", 7778, b"hello")
    eventually(lambda: one.sh("nft list table inet site"), lambda text: "packets 0 " not in text)


def test_the_administrator_may_switch_tracking_off(world):
    one, two = world.pair(NET)
    for chain in ("PREROUTING", "OUTPUT"):
        two.sh(f"iptables -t raw -A {chain} -p udp --dport 4789 -j NOTRACK")
    assert connect(world, one, two).call(packets.fetch, "10.0.1.3") == ("10.0.1.2", 0)
    assert "dport=4789 " not in two.sh("cat /proc/net/nf_conntrack")


@pytest.mark.usefixtures("watching")
def test_the_hosts_tunnel_works_for_all_users_and_opens_no_network(world):
    _, (one, two, outside) = world.switched(NET, count=3)
    client = connect(world, one, two)
    client.call(packets.fetch, "10.0.1.3", 100_000)
    one.plane.put_network(network_of(2))
    add_tunnel(one, outside, 5000)
    add_tunnel(outside, one, 5000)
    outside.call(packets.serve, "198.18.0.3")
    fetch = f"{NOBODY} timeout 1 bash -c 'head -c 10 </dev/tcp/198.18.0.3/7777' || true"
    eventually(lambda: one.sh(fetch), lambda answer: "198.18.0.1" in answer)
    assert one.plane.peers()[0].received_bytes > 100_000, "the counters survive"
    assert one.plane.check().drift == 0

    for data in (header(VNI, flags=0x80), header(VNI), header(VNI)):  # the first is ESP
        outside.call(packets.send_payload, str(one.vtep), 4789, data)
    eventually(lambda: rejected(one, "members"), lambda count: count == 2)
    before = rejected(one, "users")
    for vni in (VNI, 5000):  # the other node could have a network with the tunnel's VNI
        text = "".join(f"\\x{byte:02x}" for byte in header(vni))
        one.sh(f"""{NOBODY} bash -c 'printf "{text}" >/dev/udp/{two.vtep}/4789' || true""")
    assert rejected(one, "users") == before + 2


@pytest.mark.parametrize("v6", [False, True])
def test_reserved_bits_do_not_hide_a_strangers_packet(world, v6):
    one, outside = world.pair(NET, planes=1, v6=v6)
    others = (header(VNI + 1), header(VNI << 8), header(VNI, flags=0x77))
    ours = (header(VNI, flags=0xFF), b"\x08\xff\xff\xff" + VNI.to_bytes(3) + b"\xff", header(VNI))
    for data in (*others, *ours):
        outside.call(packets.send_payload, str(one.vtep), 4789, data)
    assert outside.call(packets.ping_until, str(one.vtep), packets.PATIENCE)  # behind them
    eventually(lambda: rejected(one, "members"), len(ours))


@pytest.mark.parametrize("vni", [1, VNI])
def test_a_tunnel_keeps_a_vni_that_it_had_first(world, vni):
    one, outside = world.pair(planes=1)
    add_tunnel(one, outside, vni)
    add_tunnel(outside, one, vni)
    one.plane.put_network(network_of(2))
    if vni == VNI:
        with pytest.raises(ConflictError, match="uses VNI 4112 on port 4789: give it another"):
            one.plane.put_network(NET)
    assert one.call(packets.ping_until, "198.18.0.2", packets.PATIENCE)


def test_a_device_that_cannot_share_the_port_is_explained(world):
    one, _ = world.pair(planes=1)
    one.sh("ip link add site up type vxlan external dstport 4789")
    with pytest.raises(ConflictError, match=r"UDP port 4789 is in use.*--data-path-port"):
        one.plane.put_network(NET)
    assert names.TUNNEL_TABLE not in one.sh("nft list tables")
