"""What the doctor learns about the host's routes, and about the addresses on its LAN."""

from __future__ import annotations

import subprocess

import pytest
from support.waiting import eventually

from agent.dataplane.drivers.host_routes import describe_routes
from agent.diagnostics import answers
from swarm.reports.facts import NodeQuestion
from swarmctl.diagnose.local.duplicates import check_duplicates

NODES = {"192.0.2.1": "m1", "192.0.2.2": "w1", "198.51.100.1": "far", "2001:db8::1": "w2"}


def sh(script, netns=""):
    enter = ["nsenter", f"--net={netns}"] if netns else []
    subprocess.run([*enter, "sh", "-ec", script], check=True)


@pytest.fixture
def stranger(own_ports, new_netns):
    """Make this host m1, on a LAN with w1 and the returned host, which has no address yet."""
    sh("ip link add eth0 up type bridge; ip address add 192.0.2.1/24 dev eth0")
    hosts = new_netns(), new_netns()
    for number, host in enumerate(hosts):
        peer = f"peer name eth0 address 02:00:00:00:00:0{number} netns {host}"
        sh(f"ip link add port{number} up master eth0 type veth {peer}")
        sh("ip link set eth0 up", host)
    sh("ip address add 192.0.2.2/24 dev eth0", hosts[0])
    return hosts[1]


def test_a_second_host_with_the_address_of_a_node_is_named(stranger) -> None:
    assert not list(check_duplicates(NODES))
    sh("for host in 1 2; do ip address add 192.0.2.$host/24 dev eth0; done", stranger)
    checks = eventually(lambda: list(check_duplicates(NODES)), lambda checks: len(checks) == 2)
    assert [check.text for check in checks] == [
        "192.0.2.1, the address of m1, is used by 02:00:00:00:00:01 and this host",
        "192.0.2.2, the address of w1, is used by 02:00:00:00:00:00 and 02:00:00:00:00:01",
    ]


def test_a_default_route_adds_only_its_gateway(stranger) -> None:
    sh("ip route add default via 192.0.2.254; ip route add 10.0.1.0/24 via 192.0.2.253")
    assert describe_routes() == (("192.0.2.0/24", "~10.0.1.0/24"), ("192.0.2.253", "192.0.2.254"))


async def test_routes_are_listed_on_request_and_within_limits(stranger, monkeypatch) -> None:
    wanted = NodeQuestion(lists_routes=True)
    sh("ip route add default via 192.0.2.254")
    monkeypatch.setattr(answers, "ROUTES_SECONDS", 60)
    assert await answers.list_routes(NodeQuestion()) == ((), ())
    assert await answers.list_routes(wanted) == (("192.0.2.0/24",), ("192.0.2.254",))
    route = "route add 10.0.$((i / 256)).$((i % 256)) dev eth0"
    sh(f"for i in $(seq {answers.MAX_ITEMS}); do echo {route}; done | ip -batch -")
    assert await answers.list_routes(wanted) == ((), ("192.0.2.254",))
    monkeypatch.setattr(answers, "ROUTES_SECONDS", 0)
    assert await answers.list_routes(wanted) == ((), ())
