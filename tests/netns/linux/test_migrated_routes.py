"""A migration adds a container's static routes to its new interface."""

from __future__ import annotations

import subprocess
from pathlib import Path

from swarmctl.migrate import additions
from swarmctl.migrate.inventory import Container

CONNECT = """
ip link add {0} up type veth peer name peer; ip link set peer up
ip address add 10.5.0.2/24 dev {0}; ip address add fd05::2/64 dev {0} nodad
"""
STATIC = """
ip route add default via 10.5.0.20
ip route add 192.168.0.0/16 via 10.5.0.20 metric 7 table 1000
ip route add 172.20.0.0/16 via 10.9.9.9 dev eth0 onlink
ip -6 route add default via fd05::20
ip -6 route add fd06::/64 via fd05::21 metric 5
"""
OTHERS = """
ip route add 10.6.0.0/24 via 10.5.0.1
ip route add 10.7.0.0/24 via 10.5.0.21 proto bird
ip address add 10.5.0.100/24 dev eth0
ip link add vmac link eth0 up type macvlan; ip address add 10.5.0.101/32 dev vmac
"""


def test_only_static_routes_through_containers_come_back(netns):
    def sh(script):
        command = ["nsenter", f"--net={netns}", "sh", "-ec", script]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def routes():
        lines = sh("ip -4 route show table all; ip -6 route").splitlines()
        noise = ("eth0", "eth1", "proto", "static", "linkdown")
        return [
            [word for word in line.split() if word not in noise] for line in lines if "via" in line
        ]

    container = Container(id="c", name="client", netns=netns)
    sh(CONNECT.format("eth0") + STATIC)
    before = routes()
    sh(OTHERS)
    with additions._netlink(Path("/"), container) as netlink:
        (added,) = additions._read(netlink, container, ["10.5.0.2", "fd05::2"], {"10.5.0.1"})
        sh("ip link delete eth0")
        assert len(additions._restore(netlink, added)) == 2 + len(before)
        sh(CONNECT.format("eth1"))
        for _ in range(2):
            assert additions._restore(netlink, added) == ["10.5.0.100", "10.5.0.101"]
    assert routes() == before
