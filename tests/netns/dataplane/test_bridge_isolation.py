"""The rules that close Docker's bridges, on hosts with other firewall rules and backends.

``tests/lab/test_ways_out.py`` has the real engines.
"""

from __future__ import annotations

import contextlib

import pytest
from support.namespaces import packets
from support.namespaces.overlay import Overlay
from support.waiting import eventually

from swarm.linux.iptables import ISOLATION_STAGE_1, ISOLATION_STAGE_2

pytestmark = [pytest.mark.netns, pytest.mark.long]

DOCKERS_RULES = (
    f"-N {ISOLATION_STAGE_1}",
    f"-N {ISOLATION_STAGE_2}",
    f"-I FORWARD -j {ISOLATION_STAGE_1}",
    f"-A {ISOLATION_STAGE_1} -i private ! -o private -j {ISOLATION_STAGE_2}",
    f"-A {ISOLATION_STAGE_1} -j RETURN",
    f"-A {ISOLATION_STAGE_2} -o private -j DROP",
)


@pytest.fixture
def world(tmp_path):
    with contextlib.closing(Overlay(tmp_path / "w", fast_path=False, watching=True)) as world:
        yield world


def start(world, network):
    """Return a host, and a container with outbound access."""
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    host, _ = world.pair(planes=0)
    host.sh("echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding")
    host.start()
    host.plane.put_network(net)
    return host, world.attach(host, net, "10.0.1.2/24", "fd00:1::2/64", out=True)


def add_bridge(world, host, name, number):
    """Return a machine on a new bridge of the host."""
    guest = world.container()
    host.sh(
        f"ip link add {name} up type bridge; ip addr add 172.25.{number}.1/24 dev {name};"
        f"ip addr add fd25:{number}::1/64 dev {name} nodad;"
        f"ip addr add fe80::1/64 dev {name} nodad;"
        f"ip link add veth{number} up master {name} type veth peer eth0 netns {guest.process.pid}"
    )
    guest.sh(
        f"ip link set eth0 up; ip addr add 172.25.{number}.2/24 dev eth0;"
        f"ip addr add fd25:{number}::2/64 dev eth0 nodad;"
        f"ip route add default via 172.25.{number}.1"
    )
    return guest


@pytest.mark.parametrize(
    "program", ["iptables-nft", pytest.param("iptables-legacy", marks=pytest.mark.release)]
)
def test_the_rules_follow_the_engine_and_the_hosts_bridges(world, network, program):
    def reached(number):
        return [box.ping(address) for address in (f"172.25.{number}.2", f"fd25:{number}::2")]

    def targets(chain):
        return [line.split()[-1] for line in host.sh(f"{program} -S {chain}").splitlines()[1:]]

    host, box = start(world, network)
    add_bridge(world, host, "private", 1)
    eventually(lambda: reached(1), [1, 1])
    host.sh(";".join(f"{program} {rule}" for rule in DOCKERS_RULES))
    host.plane.check()
    assert reached(1) == [0, 0]
    add_bridge(world, host, "br-lan", 2)
    eventually(lambda: reached(2), [1, 1])

    host.sh(f"{program} -I FORWARD 2 -j DROP")
    ordered = [ISOLATION_STAGE_1, ISOLATION_STAGE_2, *["ACCEPT"] * 4, "DROP"]
    eventually(lambda: targets("FORWARD"), ordered)
    host.sh(f"{program} -F {ISOLATION_STAGE_1}")
    assert not box.ping("172.25.1.2")
    eventually(lambda: targets(ISOLATION_STAGE_1), [ISOLATION_STAGE_2])

    (endpoint_id,) = world.endpoints
    host.plane.detach(endpoint_id)
    assert "gw+" not in host.sh(f"{program} -S")
    assert "overswarm-bridges" not in host.sh("nft list tables")


def test_a_port_that_an_engine_publishes_on_loopback_is_closed(world, network):
    host, box = start(world, network)
    add_bridge(world, host, "private", 1).call(packets.serve, "172.25.1.2")
    for address in ("127.0.0.1", "192.0.2.1"):
        host.sh(f"iptables-nft -t nat -A PREROUTING -d {address} -j DNAT --to 172.25.1.2")
    box.sh("ip addr flush lo; echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet")
    assert box.call(packets.fetch, "192.0.2.1")[0] == "172.25.1.1"
    with pytest.raises(TimeoutError):
        box.call(packets.fetch, "127.0.0.1", timeout=0.5)
