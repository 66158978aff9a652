"""The periodic check skips a router or a container only while nothing can have changed it."""

from __future__ import annotations

import ipaddress
from typing import Any

import pytest
from support.namespaces import dataplanes, notifications
from support.namespaces.overlay import Node, Overlay
from support.namespaces.peers import remove_peer

from agent.dataplane.watch.container_monitor import MAX_SKIPS

pytestmark = pytest.mark.netns

DEVICE = "vx-001010"
CHANGES = (
    "ip addr add 10.9.9.9/32 dev lo",
    f"ip route add 10.9.9.0/24 dev {DEVICE} proto 83",
    f"ip neigh add 10.0.1.99 lladdr 02:00:00:00:00:99 dev {DEVICE} nud permanent",
    f"bridge fdb add 02:00:00:00:00:99 dev {DEVICE} dst 192.0.2.99 self",
    f"ip link set {DEVICE} mtu 1300",
    "ip route flush proto 83",
    "nft flush set netdev overswarm macs",
)


def make_quiet(node: Node) -> None:
    node.in_worker(notifications.consume)
    assert node.plane.check().drift == 0


def checks_until_repair(node: Node) -> int:
    checks = range(1, 2 * MAX_SKIPS)
    return next(number for number in checks if node.plane.check(may_skip=True).drift)


@pytest.mark.parametrize("is_read", [False, True], ids=["unread", "read"])
def test_the_next_check_repairs_a_change_by_another_program(
    world: Overlay, network: Any, is_read: bool
) -> None:
    net = network(1)
    one, _ = world.pair(net, planes=1)
    world.attach(one, net, "10.0.1.2/24")
    for change in CHANGES:
        make_quiet(one)
        one.in_router(net, change)
        if is_read:
            one.in_worker(notifications.consume)
        assert one.plane.check(may_skip=True).drift > 0, change


def test_a_change_without_a_notification_is_repaired_after_the_last_skip(
    world: Overlay, network: Any
) -> None:
    """A remote endpoint that leaves in the meantime causes no comparison."""
    net = network(1)
    one, two = world.pair(net)
    world.attach(one, net, "10.0.1.2/24")
    world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    # The kernel reports the state of a new link up to a second late, which would end the skipping.
    one.in_worker(notifications.ignore_link_states)
    make_quiet(one)
    one.in_worker(remove_peer, net.id, ipaddress.ip_address("10.0.1.3"))
    one.call(dataplanes.plane_nft, net.id, "flush set netdev overswarm macs")
    one.in_worker(notifications.consume)
    assert checks_until_repair(one) == MAX_SKIPS + 1


@pytest.mark.parametrize("interface", ["eth0", "gw0"])
@pytest.mark.parametrize("is_noticed", [True, False], ids=["noticed", "unnoticed"])
def test_a_container_is_compared_after_a_notification_or_the_last_skip(
    world: Overlay, network: Any, is_noticed: bool, interface: str
) -> None:
    net = network(1)
    one, _ = world.pair(net, planes=1)
    container = world.attach(one, net, "10.0.1.2/24", out=True)
    for _ in range(2):  # After the first comparison, the number of skips varies.
        make_quiet(one)
    container.sh(f"ip link set {interface} mtu 1300")
    if is_noticed:
        one.in_worker(notifications.consume_of_containers)
    assert checks_until_repair(one) == (1 if is_noticed else MAX_SKIPS + 1)
