"""Throughput and latency of an overlay against a bare VXLAN that is made by hand.

Both join two namespaces over the same underlay (a veth), alternately. The hand-made one is what a
person with ``ip`` would make: a VXLAN device in each namespace, its remote fixed, no router, no
rules.
"""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from support.namespaces import shell, stopwatch
from support.namespaces.overlay import Overlay, network_of

from agent.dataplane.names import SERVICES_TABLE
from bench import rounds
from bench.table import Row, SkippedError, progress

ROUNDS = 16
SECONDS = 1
TARGET = 0.97
OURS = "Overswarm"
PINGS = 1500
DISCARD = 9
BRIDGED = "bridge, VXLAN and veth by hand"
PORT = 4795
"""UDP port of the hand-made tunnel; ours has its own."""


def run() -> Sequence[Row]:
    """Measure TCP, UDP and round trips, alternately."""
    require_tools()
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        world = Overlay(Path(folder))
        try:
            ours, bare, usual = (
                overlay(world),
                by_hand(world),
                bridged(world.nodes[-2:], world.container),
            )
            rows = [
                *compare("", ours, {"a VXLAN made by hand": bare, BRIDGED: usual}),
            ]
            serve(world)
            return [*rows, *compare("with a service on the network: ", ours, {BRIDGED: usual})]
        finally:
            world.close()


def require_tools() -> None:
    """Refuse where what measures is missing.

    Raises:
        SkippedError: and how to get it.
    """
    lacking = [name for name in ("iperf3",) if shutil.which(name) is None]
    if lacking:
        raise SkippedError(f"needs {' and '.join(lacking)}: apt-get install iperf3")


def overlay(world: Overlay, **more: Any) -> tuple[Any, Any, str]:
    """Return two containers on our overlay, on two nodes, and the second one's address."""
    net = network_of(1, **more)
    one, two = world.pair(net)
    first = world.attach(one, net, "10.0.1.2/24")
    second = world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    return first, second, "10.0.1.3"


def serve(world: Overlay) -> None:
    """Give the network a service address and NAT, so that connections are tracked."""
    net = network_of(1)
    for node in world.nodes[-2:]:
        node.plane.change_vips(net.id, (net.subnets[0].cidr[200],), ())
        node.in_router(
            net,
            f"nft 'table inet {SERVICES_TABLE} {{ chain prerouting "
            "{ type nat hook prerouting priority -100; }; }'",
        )


def by_hand(world: Overlay) -> tuple[Any, Any, str]:
    """Return two namespaces joined by VXLAN between the same nodes, and the second's address."""
    nodes, containers = world.nodes[-2:], (world.container(), world.container())
    for i, container in enumerate(containers):
        here, there = nodes[i], nodes[1 - i]
        here.sh(
            f"ip link add vxb type vxlan id 99 dstport {PORT} local {here.vtep} "
            f"remote {there.vtep} nolearning; ip link set vxb address 02:00:00:00:00:0{i + 1} "
            f"mtu 1450 netns {container.process.pid}"
        )
        container.sh(
            f"ip link set lo up; ip addr add 10.99.0.{i + 1}/24 dev vxb; ip link set vxb up; "
            f"ip neigh add 10.99.0.{2 - i} lladdr 02:00:00:00:00:0{2 - i} dev vxb"
        )
    return (*containers, "10.99.0.2")


def bridged(
    nodes: Sequence[Any], new_namespace: Callable[[], Any], mtu: int = 1450
) -> tuple[Any, Any, str]:
    """Return two namespaces joined as in Docker: a veth each, a bridge, a VXLAN device on it."""
    containers = new_namespace(), new_namespace()
    for i, container in enumerate(containers):
        here, there, bridge = nodes[i], nodes[1 - i], new_namespace()
        here.sh(
            f"ip link add vxc type vxlan id 98 dstport {PORT + 1} local {here.vtep} proxy; "
            f"ip link set vxc mtu {mtu} netns {bridge.process.pid}"
        )
        bridge.sh(
            "ip link add br0 type bridge; ip link set vxc master br0 up; ip link set br0 up; "
            f"ip link add port type veth peer name eth0 address 02:42:0a:62:00:0{i + 1} "
            f"netns {container.process.pid}; ip link set port mtu {mtu} master br0 up; "
            f"ip neigh add 10.98.0.{2 - i} lladdr 02:42:0a:62:00:0{2 - i} dev vxc; "
            f"bridge fdb add 02:42:0a:62:00:0{2 - i} dev vxc dst {there.vtep} self permanent"
        )
        container.sh(
            f"ip link set lo up; ip link set eth0 mtu {mtu} up; "
            f"ip addr add 10.98.0.{i + 1}/24 dev eth0"
        )
    return (*containers, "10.98.0.2")


def compare(
    kind: str, ours: tuple[Any, Any, str], floors: Mapping[str, tuple[Any, Any, str]]
) -> list[Row]:
    """Measure all alternately and return the rows."""
    rows: list[Row] = []
    measures: tuple[tuple[str, str, Callable[..., float]], ...] = (
        ("TCP, one stream", "Gbit/s", tcp),
        ("UDP of 1400 bytes, received", "kpacket/s", udp),
        ("UDP of 1400 bytes, processor time of one", "us", datagram),
        ("round trip", "us", round_trip),
    )
    paths = {OURS: ours, **floors}
    for what, unit, measure in measures:
        progress(kind + what)
        steps = {name: partial(measure, *path) for name, path in paths.items()}
        results = rounds.alternate(steps, ROUNDS)
        for peer in floors:
            row = rounds.compare(
                kind + what, results[OURS], results[peer], unit=unit, peer=peer, target=TARGET
            )
            rows.append(row)
    return rows


def tcp(first: Any, second: Any, address: str) -> float:
    """Return Gbit/s that arrived in one TCP stream."""
    result = _iperf(first, second, address, "-t", str(SECONDS), "-O", "0.3")
    return float(result["end"]["sum_received"]["bits_per_second"]) / 1e9


def udp(first: Any, second: Any, address: str) -> float:
    """Return thousands of datagrams a second that arrived of as many as could be sent."""
    end = _iperf(first, second, address, "-u", "-b", "0", "-l", "1400", "-t", str(SECONDS))["end"]
    whole = end["sum"]
    return float(whole["packets"] - whole["lost_packets"]) / float(whole["seconds"]) / 1000


def datagram(first: Any, second: Any, address: str) -> float:
    """Return the microseconds of a processor for one datagram; other load does not show in it."""
    second.call(stopwatch.hold_port, address, DISCARD)
    try:
        return 1e6 * float(first.call(stopwatch.timed_datagrams, address, DISCARD, PINGS // 5))
    finally:
        second.call(stopwatch.release_ports)


def round_trip(first: Any, _second: Any, address: str) -> float:
    """Return the round trip in microseconds; other load does not show in it."""
    return 1e6 * float(first.call(stopwatch.timed_pings, address, PINGS))


def _iperf(first: Any, second: Any, address: str, *words: str) -> dict[str, Any]:
    pid = second.call(shell.start, ["iperf3", "-s", "-1", "--forceflush", "-B", address])
    try:
        text = first.call(shell.run_until_success, ["iperf3", "-J", "-c", address, *words])
    finally:
        second.call(shell.await_end, pid)
    found: dict[str, Any] = json.loads(text)
    return found
