"""Restarts, failures, changes by others, and removal."""

from __future__ import annotations

import ipaddress
import os
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support.namespaces import dataplanes, packets, shell
from support.namespaces.overlay import Overlay
from support.namespaces.peers import set_peers
from support.waiting import eventually

from agent.dataplane import RemoteEndpoint, WantedState
from swarm.errors import (
    ConflictError,
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
)

pytestmark = pytest.mark.netns


@pytest.mark.long
def test_a_stalled_data_plane_reports_a_problem_until_it_resumes(
    world: Overlay, network: Any
) -> None:
    """On the second node, libnftables hangs outside the data plane's thread."""
    one, two = world.pair(network(1, "10.0.1.0/24"))

    def problems() -> list[str]:
        return [node.call(dataplanes.plane_problem) for node in (one, two)]

    assert problems() == ["", ""]
    one.call(dataplanes.stall_plane)
    two.call(dataplanes.stall_library)
    try:
        eventually(problems, lambda texts: all("its data plane is stalled" in it for it in texts))
    finally:
        one.call(dataplanes.resume_plane)
        two.call(dataplanes.resume_plane)
    eventually(problems, ["", ""])


@pytest.mark.parametrize("killed", [pytest.param(False, marks=pytest.mark.long), True])
def test_a_new_agent_continues_without_losing_a_packet(
    world: Overlay, network: Any, killed: bool
) -> None:
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    b = world.attach(two, net, "10.0.1.3/24", "fd00:1::3/64")
    world.gossip()
    b.call(packets.serve, "10.0.1.3")
    before = one.inventory()
    a.call(packets.ping_start, "10.0.1.3")
    a.call(packets.stream_start, "10.0.1.3")
    if killed:
        one = world.kill(one)
        one.start()
    else:
        one.restart()
    wanted = world.wanted(one, net)
    report = one.plane.reconcile(wanted)
    assert report.adopted == tuple(endpoint.id for endpoint in wanted.endpoints)
    assert report.operations == 0
    assert report.failed == ()
    assert one.plane.reconcile(wanted).operations == 0
    assert one.plane.check().drift == 0
    sent, answered = a.call(packets.ping_stop)
    assert sent == answered > 10
    assert a.call(packets.finish, "stream") > 0, "the connection still carries data"
    assert one.inventory() == before
    one.plane.detach(wanted.endpoints[0].id)
    assert a.ping("10.0.1.3", timeout=0.1) == 0


def _links(router: Path) -> list[str]:
    command = ["nsenter", f"--net={router}", "ip", "-o", "link"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()


def test_reconcile_removes_and_attaches(world: Overlay, network: Any) -> None:
    """One of two networks is no longer wanted; one endpoint is new and one has ended."""
    red, blue = network(1), network(2)
    one, _ = world.pair(red, blue, planes=1)
    a = world.attach(one, red, "10.0.1.2/24")
    ended = world.attach(one, red, "10.0.1.3/24")
    world.attach(one, blue, "10.0.2.2/24")
    old, gone, _ = (endpoint for _, endpoint in world.endpoints.values())
    new = world.endpoint(red, world.container(), "10.0.1.4/24")
    one.stop()
    router = one.settings.run_dir / "netns" / red.id[:12]
    links = len(_links(router))
    ended.kill()
    eventually(lambda: len(_links(router)) < links, True)  # the kernel destroys its namespace later
    one.start()
    report = one.plane.reconcile(WantedState(networks=(red,), endpoints=(old, gone, new)))
    assert report.adopted == (old.id,)
    assert report.gone == (gone.id,)
    assert report.attached == (new.id,)
    assert report.removed == (blue.id[:12],)
    assert report.failed == ()
    assert a.ping("10.0.1.4") == 1
    assert [path.name for path in (one.settings.run_dir / "netns").iterdir()] == [red.id[:12]]
    wanted = WantedState(networks=(red,), endpoints=(old, new))
    assert one.plane.reconcile(wanted).operations == 0


def test_an_interface_that_an_engine_takes_from_an_ended_container_is_no_failure(
    world: Overlay, network: Any, tmp_path: Path
) -> None:
    net = network(1)
    one, _ = world.pair(net, planes=1)
    container, netns = world.container(), tmp_path / "sandbox"
    endpoint = world.endpoint(net, container, "10.0.1.2/24")
    descriptor = os.open(endpoint.netns, os.O_RDONLY)  # It outlives the process, as a mount would.
    try:
        netns.symlink_to(f"/proc/{os.getpid()}/fd/{descriptor}")
        endpoint = replace(endpoint, netns=str(netns))
        wanted = WantedState(networks=(net,), endpoints=(endpoint,))
        one.plane.attach(endpoint)
        container.sh("ip link set eth0 down; ip link set eth0 name taken")
        (failure,) = one.plane.reconcile(wanted).failed
        assert failure.text == "the container no longer has an interface eth0"
        container.kill()
        eventually(lambda: one.plane.reconcile(wanted).failed, ())
    finally:
        os.close(descriptor)


def test_a_failed_attach_leaves_nothing(world: Overlay, network: Any) -> None:
    net = network(1)
    one, _ = world.pair(planes=1)
    with pytest.raises(NotFoundError):
        world.attach(one, net, "10.0.1.2/24")
    one.plane.put_network(net)
    world.attach(one, net, "10.0.1.2/24")
    before = one.inventory()
    with_eth0 = world.container()
    with_eth0.sh("ip link add eth0 type veth peer name other")
    for container, address, error in (
        (with_eth0, "10.0.1.3/24", ConflictError),
        (world.container(), "10.0.1.2/24", ConflictError),
        (world.container(), "10.0.1.1/24", InvalidArgumentError),
        (world.container(), "10.0.1.3/25", InvalidArgumentError),
        (world.container(), "10.9.1.3/24", InvalidArgumentError),
        (one, "10.0.1.3/24", InvalidArgumentError),
    ):
        with pytest.raises(error):
            world.attach(one, net, address, container=container)
    endpoint = world.endpoint(net, world.container(), "10.0.1.4/24")
    with pytest.raises(InvalidArgumentError):
        one.plane.attach(replace(endpoint, netns="/etc/passwd"))
    with pytest.raises(NotFoundError):
        one.plane.attach(replace(endpoint, netns="/proc/0/ns/net"))
    assert one.inventory() == before
    assert "eth0" in with_eth0.sh("ip -o link show dev eth0"), "the container's own interface"
    one.plane.attach(endpoint)
    one.plane.attach(endpoint)
    with pytest.raises(ConflictError):
        one.plane.attach(replace(endpoint, ifname="eth9"))


def test_a_refused_network_leaves_nothing(world: Overlay, network: Any) -> None:
    one, _ = world.pair(planes=1)
    with pytest.raises(HostError, match="encrypted"):
        one.plane.put_network(network(1, encrypted=True))
    one.sh("ip link add dockers type vxlan id 4112 dstport 4789")
    with pytest.raises(ConflictError, match="4112"):
        one.plane.put_network(network(1))
    assert not list((one.settings.run_dir / "netns").iterdir())
    one.sh("ip link del dockers")
    one.plane.put_network(network(1))
    world.attach(one, network(1), "10.0.1.2/24")
    with pytest.raises(PreconditionError):
        one.plane.remove_network(network(1).id)


DAMAGE = {
    "routes": "ip route flush proto 83",
    "neighbours": "ip neigh flush nud permanent; ip -6 neigh flush nud permanent",
    "forwarding entries": "bridge fdb show dev vx-001010 | while read m d v x; do "
    "bridge fdb del $m dev vx-001010 dst $v self; done",
    "VXLAN device down": "ip link set vx-001010 down",
    "VXLAN device": "ip link del vx-001010",
    "nftables tables": "nft flush ruleset",
    "set elements": "nft flush set netdev overswarm macs",
    "ports": (
        "for l in $(ip -o link | cut -d: -f2 | cut -d@ -f1); "
        "do case $l in ep*) ip link del $l;; esac; done"
    ),
    "sysctls": "for l in /proc/sys/net/ipv4/conf/*/proxy_arp; do echo 0 > $l; done",
    "addresses": "ip addr flush dev lo",
}


def test_a_check_repairs_a_router(world: Overlay, network: Any) -> None:
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    world.attach(two, net, "10.0.1.3/24", "fd00:1::3/64")
    world.gossip()
    assert one.plane.check().drift == 0
    assert one.call(dataplanes.plane_intact_networks) == {net.id}
    for what, damage in DAMAGE.items():
        before = one.plane.stats().drift
        one.in_router(net, damage)
        found = one.plane.check()
        assert found.drift > 0, what
        assert found.failures == (), what
        assert one.plane.stats().drift == before + found.drift, what
        assert one.plane.check().drift == 0, what
        for address in ("10.0.1.3", "fd00:1::3", "10.0.1.1"):
            assert a.ping(address, count=2) == 2, (what, address)


@pytest.mark.long
def test_checks_are_periodic(world: Overlay, network: Any) -> None:
    net = network(1)
    one, _ = world.pair(planes=0)
    one.settings = replace(one.settings, check_interval=0.02)
    one.start()
    one.plane.put_network(net)
    a = world.attach(one, net, "10.0.1.2/24")
    one.in_router(net, "nft flush ruleset")
    checks = one.plane.stats().checks
    while (stats := one.plane.stats()).checks < checks + 2:
        pass  # each turn waits for the other process
    assert stats.drift > 0
    assert a.ping("10.0.1.1") == 1
    a.kill()
    while not one.call(dataplanes.plane_gone):
        pass
    assert one.plane.stats().endpoints == 0


def test_a_check_repairs_containers_and_keeps_what_users_add(world: Overlay, network: Any) -> None:
    net = network(1, "10.0.1.0/24", "10.0.2.0/24")
    one, _ = world.pair(net, planes=1)
    a = world.attach(one, net, "10.0.1.2/24")
    world.attach(one, net, "10.0.2.2/24")
    a.sh("ip link set eth0 mtu 1000; ip route flush proto 83; ip addr add 10.0.1.200/32 dev eth0")
    assert one.plane.check().drift == 1
    assert one.plane.check().drift == 0
    assert "10.0.1.200/32" in a.sh("ip addr show dev eth0")
    assert a.ping("10.0.2.2", size=1450) == 1


def test_a_container_that_has_ended_is_reported(world: Overlay, network: Any) -> None:
    """Its endpoint is forgotten, and its address is free at once."""
    net = network(1)
    one, _ = world.pair(net, planes=1)
    ended = world.attach(one, net, "10.0.1.2/24")
    other = world.attach(one, net, "10.0.1.3/24")
    ended_id = next(iter(world.endpoints))
    ended.kill()
    while not (gone := one.plane.check().gone):
        pass  # the kernel ends a namespace some time later
    assert gone == (ended_id,)
    assert one.call(dataplanes.plane_gone) == [ended_id]
    assert one.plane.check().drift == 0
    world.attach(one, net, "10.0.1.2/24")
    assert other.ping("10.0.1.2") == 1


@pytest.mark.long
def test_a_container_may_end_before_it_is_detached(world: Overlay, network: Any) -> None:
    net = network(1)
    one, _ = world.pair(net, planes=1)
    before = one.inventory()
    world.attach(one, net, "10.0.1.2/24").kill()
    one.plane.detach(next(iter(world.endpoints)))
    assert one.inventory() == before


def test_destroy_leaves_nothing(world: Overlay, network: Any) -> None:
    """Not even of what an earlier agent has created; VNIs are free at once."""
    one, _ = world.pair(planes=1)
    links = one.sh("ip -o link | cut -d: -f2; nft list ruleset")
    for number in (1, 2):
        one.plane.put_network(network(number))
        a = world.attach(one, network(number), f"10.0.{number}.2/24")
    one.restart()
    one.plane.destroy()
    assert not (one.settings.run_dir / "netns").exists()
    assert str(one.settings.run_dir) not in Path("/proc/self/mountinfo").read_text("utf-8")
    assert one.sh("ip -o link | cut -d: -f2; nft list ruleset") == links
    assert "eth0" not in a.sh("ip -o link")
    one.plane.put_network(network(1))
    one.plane.destroy()


def test_reservations_last_until_they_are_released_and_divert_no_packet(world: Overlay) -> None:
    one, _ = world.pair(planes=1)
    first, second = map(ipaddress.ip_network, ("172.19.0.0/16", "10.0.1.0/24"))
    one.sh("ip route add 172.16.0.0/12 via 198.51.100.1 dev lo onlink")

    def reserved() -> set[str]:
        routes = one.sh("ip route show type throw scope link").splitlines()
        return {route.split()[1] for route in routes}

    def paths() -> str:
        return one.sh(
            "for tos in $(seq 0 4 252); do ip route get 172.19.0.5 tos $(printf %#x $tos); done"
        )

    before = paths(), one.plane.host_routes()
    one.plane.reserve_subnets(frozenset({first}))
    assert reserved() == {str(first)}
    assert (paths(), one.plane.host_routes()) == before
    one.sh("ip route flush type throw")
    one.plane.check()
    assert reserved() == {str(first)}
    one.restart()
    one.plane.check()
    one.plane.reserve_subnets(frozenset({second}), is_complete=False)
    assert reserved() == {str(first), str(second)}
    one.plane.reserve_subnets(frozenset({second}))
    assert reserved() == {str(second)}
    one.sh("ip route add 10.0.1.0/25 dev lo")
    one.plane.check()
    assert reserved() == {"10.0.1.128/25"}
    one.restart()
    one.plane.destroy()
    assert reserved() == set()


def test_the_router_answers_for_service_addresses(world: Overlay, network: Any) -> None:
    """It refuses connections at once while no rule translates them."""
    net = network(1)
    one, _ = world.pair(net, planes=1)
    a = world.attach(one, net, "10.0.1.2/24")
    vip = net.subnets[0].cidr.network_address + 50
    one.plane.change_vips(net.id, [vip], [])
    with pytest.raises(ConnectionRefusedError):
        a.call(packets.fetch, str(vip))
    assert one.plane.check().drift == 0
    one.plane.change_vips(net.id, [], [vip])
    assert a.ping(vip, timeout=0.1) == 0


def test_preflight(world: Overlay) -> None:
    one, _ = world.pair(planes=1)
    before = set(one.plane.preflight())
    one.sh(f"ip addr del {one.vtep}/24 dev eth0")
    (warning,) = map(str, set(one.plane.preflight()) - before)
    assert f"no interface has the tunnel address {one.vtep}" in warning


@pytest.mark.long
def test_the_error_names_the_rejected_remote_endpoint(world: Overlay, network: Any) -> None:
    """Although the kernel gets them in batches; nothing of the batch stays."""
    net = network(1, "10.8.0.0/16")
    one, _ = world.pair(net, planes=1)
    first = ipaddress.ip_address("10.8.1.0")
    peers = [
        RemoteEndpoint(
            network_id=net.id,
            ip=first + i,
            prefixlen=16,
            mac="02:42:" + (first + i).packed.hex(":"),
            vtep=ipaddress.ip_address("192.0.2.2"),
        )
        for i in range(600)
    ]
    one.in_router(net, "ip link set vx-001010 down")
    with pytest.raises(HostError, match=r"rejected.*Route.*10\.8\.1\.0/32.*down"):
        one.in_worker(set_peers, net.id, peers)
    assert one.in_router(net, "ip neigh show dev vx-001010") == ""
    assert one.plane.stats().peers == 0
    one.in_router(net, "ip link set vx-001010 up")
    for some in (peers, [], peers[:300], peers):
        assert one.in_worker(set_peers, net.id, some) == ()
        assert one.plane.check().drift == 0
        routes = one.in_router(net, "ip route show dev vx-001010").splitlines()
        assert len(routes) == len(some)


@pytest.mark.long
def test_attaching_and_detaching_need_no_call_of_libnftables(world: Overlay, network: Any) -> None:
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, _ = world.pair(net, planes=1)
    one.call(shell.forbid_libnftables, True)
    for number in (2, 4, 3):
        world.attach(one, net, f"10.0.1.{number}/24", f"fd00:1::{number}/64")
    one.plane.detach(next(iter(world.endpoints)))
    one.call(shell.forbid_libnftables, False)
    result = one.plane.check()
    assert (result.drift, result.failures) == (0, ())
