"""Tests the protection of encrypted networks without kernel ESP. See tests/kernel for the rest."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from support.namespaces import dataplanes, packets
from support.namespaces.overlay import Overlay

from agent.dataplane.model import IpsecKey
from agent.dataplane.plan import ipsec_rules
from agent.dataplane.plan.ipsec_keys import block_policy
from agent.dataplane.plan.objects import Delete, IpsecPolicy, KernelObject, Put, keyed
from agent.dataplane.plan.planner import plan
from swarm.errors import HostError

pytestmark = pytest.mark.netns

VNI = 0x1010


def protection(node: Any, port: int = 4789) -> list[KernelObject]:
    """Return the nftables rules and the policy that protect VNI 4112 on a node."""
    index = int(node.sh("ip -o link show eth0").split(":")[0])
    return [
        *ipsec_rules.ipsec_tables(port, (index, "eth0"), esp_socket=(node.vtep, 61400)),
        *ipsec_rules.encrypted_vni(VNI),
        block_policy(port, node.vtep.version),
    ]


def test_a_kernel_without_esp_is_refused_with_a_reason(world: Overlay, network: Any) -> None:
    """The text names the modules; nothing is left, and plain networks still work."""
    one, _ = world.pair(planes=1)
    one.plane.set_keys([IpsecKey(lamport=1, key=bytes(16))])
    if not any("encrypted networks are refused" in each.text for each in one.plane.preflight()):
        pytest.skip("this kernel has ESP")
    for _ in range(2):
        with pytest.raises(HostError, match=r"net1 is encrypted: .*ESP.*modprobe .*esp4"):
            one.plane.put_network(network(1, encrypted=True))
    assert one.sh("nft list tables; ip xfrm policy") == ""
    assert list((one.settings.run_dir / "netns").glob("*")) == []
    one.plane.put_network(network(1))
    with pytest.raises(HostError):
        one.plane.put_network(network(1, encrypted=True))
    assert one.plane.check().drift == 0
    assert one.plane.stats().networks == 1


@pytest.mark.parametrize("v6", [False, True])
def test_the_kernel_shows_what_was_put(world: Overlay, v6: bool) -> None:
    """A second plan is empty; a policy is replaced in place; other programs' policies stay."""
    one, two = world.pair(v6=v6, planes=0)
    version = one.vtep.version
    wanted = keyed(protection(one))
    allow = IpsecPolicy(local=one.vtep, remote=two.vtep, port=4789, version=version, spi=0x1234)
    wanted[allow.key] = allow
    operations = plan(wanted, {}, create_first=True)
    kinds = [type(operation.object).__name__ for operation in operations]
    assert kinds == ["PlannedTable"] * 2 + ["SetElement"] * 2 + ["IpsecPolicy"] * 2
    state, _ = one.call(dataplanes.ipsec, one.settings, operations, wanted)
    assert state == wanted
    assert plan(wanted, state, create_first=True) == ()
    shown = one.sh("ip xfrm policy")
    assert "action block priority 1000" in shown
    assert f"src {one.vtep}/{one.vtep.max_prefixlen}" in shown
    assert "proto esp spi 0x00001234 reqid 13681891 mode transport" in shown
    one.sh(
        f"ip xfrm policy add dir out src {one.vtep} dst {two.vtep} proto udp dport 4789 "
        "mark 0xd0c4e3 mask 0xffffffff priority 7; nft add table inet admin"
    )
    other = replace(allow, spi=0x9999)
    state, _ = one.call(dataplanes.ipsec, one.settings, [Put(other)], wanted)
    assert state == wanted | {other.key: other}
    # An agent that had another port before finds and removes what is left of that.
    outdated = [Put(replace(allow, port=4790)), *map(Put, ipsec_rules.encrypted_vni(7))]
    state, _ = one.call(dataplanes.ipsec, one.settings, outdated)
    state, _ = one.call(dataplanes.ipsec, one.settings, plan({}, state, create_first=True))
    assert state == {}
    assert "priority 7" in one.sh("ip xfrm policy")
    assert one.sh("nft list tables") == "table inet admin\n"
    state, _ = one.call(dataplanes.ipsec, one.settings, [Delete(allow)])
    assert state == {}, "deleting what does not exist is no error"


DAMAGE = (
    "nft delete table inet overswarm-ipsec",
    "nft delete table netdev overswarm-ipsec",
    "nft flush chain inet overswarm-ipsec input-guard",
    "nft 'insert rule inet overswarm-ipsec input-guard accept'",
    (
        "nft replace rule inet overswarm-ipsec output handle $(nft -a list chain inet "
        "overswarm-ipsec output | grep -o 'drop # handle .*' | cut -d' ' -f4) accept"
    ),
    "nft delete element inet overswarm-ipsec secured '{ 0x1010 }'",
    "nft add element inet overswarm-ipsec secured '{ 7 }'; nft add chain inet overswarm-ipsec more",
    "nft 'add table inet overswarm-ipsec { flags dormant; }'",
    "nft 'add chain inet overswarm-ipsec forward { policy drop; }'",
    (
        "nft 'flush table inet overswarm-ipsec; delete set inet overswarm-ipsec secured'; "
        "nft 'add set inet overswarm-ipsec secured { type ipv6_addr; }'"
    ),
    "nft flush set netdev overswarm-ipsec vnis",
    "ip link add x0 type veth peer name x1; ip link del eth0; ip link set x0 name eth0",
)


def test_damaged_rules_are_repaired(world: Overlay) -> None:
    one, _ = world.pair(planes=0)
    wanted = keyed(protection(one))
    state, _ = one.call(dataplanes.ipsec, one.settings, plan(wanted, {}, create_first=True), wanted)
    assert state == wanted
    for damage in DAMAGE:
        one.sh(damage)
        wanted = keyed(protection(one))
        state, _ = one.call(dataplanes.ipsec, one.settings, (), wanted)
        operations = plan(wanted, state, create_first=True)
        assert operations, damage
        state, _ = one.call(dataplanes.ipsec, one.settings, operations, wanted)
        assert state == wanted, damage


def test_new_rules_leave_the_guard_attached(world: Overlay) -> None:
    """Its chain and its VNIs stay, also if a plan's operations are repeated one by one."""

    def guard() -> list[str]:
        lines = one.sh("nft -a list table inet overswarm-ipsec").splitlines()
        return [line for line in lines if "chain input-guard" in line or "elements" in line]

    one, _ = world.pair(planes=0)
    one.call(dataplanes.ipsec, one.settings, [Put(item) for item in protection(one)])
    before = guard()
    assert len(before) == 2
    wanted = keyed(protection(one, 4790))
    state, _ = one.call(dataplanes.ipsec, one.settings, (), wanted)
    for operation in plan(wanted, state, create_first=True):
        state, _ = one.call(dataplanes.ipsec, one.settings, [operation], wanted)
        assert guard() == before, operation
    assert state == wanted


@pytest.mark.parametrize(
    ("damage", "events"),
    [
        ("flush table {0}", []),
        ("add chain {0} forward {{ policy drop; }}", ["nftables.recreated"]),
        (
            "flush table {0}; delete set {0} secured; add set {0} secured {{ type ipv6_addr; }}",
            ["nftables.recreated"],
        ),
    ],
)
def test_a_guard_that_has_to_be_recreated_is_logged(world, damage, events):
    one, _ = world.pair(planes=0)
    wanted = keyed(protection(one))
    one.call(dataplanes.ipsec, one.settings, plan(wanted, {}))
    one.sh(f"nft '{damage.format('inet overswarm-ipsec')}'")
    state, _ = one.call(dataplanes.ipsec, one.settings, (), wanted)
    repair = (dataplanes.ipsec, one.settings, plan(wanted, state))
    assert one.call(dataplanes.logged_warnings, *repair) == events


@pytest.mark.parametrize("port", [4789, pytest.param(4790, marks=pytest.mark.long)])
def test_the_rules_drop_packets_in_both_directions(world: Overlay, network: Any, port: int) -> None:
    """The rules match and count the packets of one VNI.

    A plain network stands for an encrypted one without associations.
    """
    _, (one, two) = world.switched(network(1), network(2), port=port)
    a = world.attach(one, network(1), "10.0.1.2/24")
    b = world.attach(two, network(1), "10.0.1.3/24")
    c = world.attach(one, network(2), "10.0.2.2/24")
    world.attach(two, network(2), "10.0.2.3/24")
    world.gossip()
    assert a.ping("10.0.1.3") == c.ping("10.0.2.3") == 1
    two.stop()  # its agent would remove the rules, because it has no encrypted network
    two.call(dataplanes.ipsec, two.settings, [Put(item) for item in protection(two, port)])
    assert a.ping("10.0.1.3", count=3, timeout=0.1) == 0
    _, status = two.call(dataplanes.ipsec, two.settings)
    assert (status.dropped_in, status.dropped_out) == (3, 0)
    assert b.ping("10.0.1.2", count=3, timeout=0.1) == 0
    _, status = two.call(dataplanes.ipsec, two.settings)
    assert (status.dropped_in, status.dropped_out) == (3, 3)
    # Without the first table, the second one still drops them.
    two.sh("nft delete table inet overswarm-ipsec")
    one.call(packets.udp_count_start, str(one.vtep), 9999)
    assert b.ping("10.0.1.2", count=3, timeout=0.1) == 0
    assert two.call(dataplanes.ipsec, two.settings)[1].dropped_out == 3
    two.sh("nft delete table netdev overswarm-ipsec")
    assert b.ping("10.0.1.2") == 1, "so it was the rules"
    assert c.ping("10.0.2.3") == 1
    one.call(packets.finish, "count")


def test_a_container_cannot_use_the_tunnel_address(world: Overlay) -> None:
    """The host forwards VXLAN packets with an encrypted network's VNI only without the rules."""
    one, two = world.pair(planes=0)
    container = world.container()
    one.sh(
        f"ip link add t0 type veth peer name t0 netns {container.process.pid}; ip link set t0 up; "
        "ip addr add 198.51.100.1/24 dev t0; echo 1 > /proc/sys/net/ipv4/ip_forward; "
        "nft add table ip nat; nft 'add chain ip nat p { type nat hook "
        "postrouting priority 100; }'; "
        "nft add rule ip nat p masquerade"
    )
    container.sh(
        "ip link set t0 up; ip addr add 198.51.100.2/24 dev t0; "
        "ip route add default via 198.51.100.1"
    )
    payload = b"\x08\0\0\0" + VNI.to_bytes(3, "big") + b"\0"
    for expected, operations in ((3, []), (0, [Put(item) for item in protection(one)])):
        one.call(dataplanes.ipsec, one.settings, operations)
        two.call(packets.udp_count_start, str(two.vtep), 4789)
        container.call(packets.send_payload, str(two.vtep), 4789, payload, 3)
        assert two.call(packets.finish, "count") == [str(one.vtep)] * expected
    assert one.call(dataplanes.ipsec, one.settings)[1].dropped_out == 3


def test_the_policy_needs_no_nftables(world: Overlay) -> None:
    """It drops everything from the source ports of encrypted networks, and nothing else."""
    one, two = world.pair(planes=0)
    one.sh(
        f"ip link add secret type vxlan id {VNI} dstport 4789 local {one.vtep} "
        f"srcport 61440 65535; "
        f"ip link add plain type vxlan id 99 dstport 4789 local {one.vtep} srcport 32768 60999; "
        "for d in secret plain; do ip link set $d up; "
        f"bridge fdb append 02:00:00:00:00:01 dev $d dst {two.vtep}; done; "
        "ip addr add 10.5.0.1/24 dev secret; ip addr add 10.6.0.1/24 dev plain; "
        "ip neigh add 10.5.0.2 lladdr 02:00:00:00:00:01 dev secret; "
        "ip neigh add 10.6.0.2 lladdr 02:00:00:00:00:01 dev plain"
    )
    one.call(dataplanes.ipsec, one.settings, [Put(block_policy(4789, 4))])
    two.call(packets.capture_start, "eth0")
    for last in range(40):  # each destination port gives another source port
        for net in (5, 6):
            one.call(packets.send_payload, f"10.{net}.0.2", 7000 + last, b"x")
    frames = [frame for frame in two.call(packets.finish, "capture") if frame[23:24] == b"\x11"]
    vnis = [int.from_bytes(frame[46:49], "big") for frame in frames]
    assert vnis.count(99) == 40
    assert VNI not in vnis
    assert len({frame[34:36] for frame in frames}) > 20, "source ports"
