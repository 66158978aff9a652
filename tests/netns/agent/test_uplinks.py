"""What a host finds out about its gateway and the replies, without sending a packet outside."""

import socket
import struct
import subprocess
from dataclasses import replace
from ipaddress import ip_address

import pytest

from agent.dataplane.drivers.nftrace import TracedPacket
from agent.diagnostics import uplinks
from agent.linux.rtnetlink import RouteSocket
from swarm.linux.netns import in_netns
from swarm.reports.packets import NOWHERE, GatewayState

HOST = """
ip link set lo up
ip link add inner type veth peer name task
ip link add eth0 type veth peer name eth0 netns {router}
ip address add 172.18.0.1/16 dev inner
ip address add 192.0.2.1/24 dev eth0
for link in inner task eth0; do ip link set $link up; done
ip route add default via 192.0.2.254
sysctl -qw net.ipv4.ip_forward=1
"""
ROUTER = "ip link set eth0 address 02:00:00:00:00:01 up; ip address add 192.0.2.254/24 dev eth0"


@pytest.fixture
def examine(new_netns, monkeypatch):
    """Return a function that changes a host, and examines a task's packet to the outside there."""
    host, router = new_netns(), new_netns()

    def run(netns, script):
        subprocess.run(["nsenter", f"--net={netns}", "sh", "-ec", script], check=True)

    def examine(change, *, mark=0, is_answered=True):
        monkeypatch.setattr(uplinks, "ARP_SECONDS", 10 if is_answered else 0.01)
        run(host, change)
        with in_netns(host), RouteSocket() as routes:
            arrived = TracedPacket(
                source=ip_address("172.18.0.2"),
                destination=ip_address(NOWHERE),
                protocol=socket.IPPROTO_TCP,
                transport=struct.pack("!HH", 40000, 443),
                arrival=socket.if_nametoindex("inner"),
                departure=0,
                mark=0,
            )
            departure = socket.if_nametoindex("eth0")
            leaving = replace(
                arrived, source=ip_address("192.0.2.1"), departure=departure, mark=mark
            )
            return uplinks.Uplinks(routes).examine(arrived, leaving)

    run(host, HOST.format(router=router))
    run(router, ROUTER)
    return examine


DEAD = "ip route replace default via 192.0.2.200"
STATIC = "ip neigh replace 192.0.2.{} dev eth0 lladdr 02:00:00:00:00:0{} nud {}"
OTHER_TABLE = "ip route add default via 192.0.2.200 table 7; ip rule add {} table 7"
MULTIPATH = "ip route replace default nexthop via 192.0.2.254 nexthop via 192.0.2.200"


@pytest.mark.parametrize(
    ("change", "state"),
    [
        ("true", GatewayState.ANSWERS),
        (STATIC.format(254, 1, "permanent"), GatewayState.ANSWERS),
        (STATIC.format(254, 2, "stale"), GatewayState.ANSWERS),
        (STATIC.format(254, 2, "permanent"), GatewayState.MISADDRESSED),
        (DEAD, GatewayState.SILENT),
        (f"{DEAD}; {STATIC.format(200, 2, 'reachable')}", GatewayState.SILENT),
        (f"{DEAD}; {STATIC.format(200, 2, 'permanent')}", GatewayState.UNKNOWN),
        ("ip route replace default dev eth0", GatewayState.SILENT),
        (OTHER_TABLE.format("from 172.18.0.0/16"), GatewayState.SILENT),
        (OTHER_TABLE.format("iif inner"), GatewayState.SILENT),
        (OTHER_TABLE.format("fwmark 7"), GatewayState.SILENT),
        ("ip link set eth0 arp off", GatewayState.UNKNOWN),
        (MULTIPATH, GatewayState.UNKNOWN),
        ("ip route replace default via 172.18.0.9", GatewayState.UNKNOWN),
    ],
)
def test_the_gateway(examine, change, state):
    is_answered = state in {GatewayState.ANSWERS, GatewayState.MISADDRESSED}
    uplink = examine(change, mark=7, is_answered=is_answered)
    assert (uplink.error, uplink.gateway_state) == ("", state)


@pytest.mark.parametrize(
    ("hook", "rules", "admits", "drops"),
    [
        ("forward priority 0", "policy drop; ct state established accept", True, False),
        ("forward priority 0", "policy drop; iifname inner accept", False, True),
        ("forward priority 0", "iifname eth0 ip saddr != 192.0.2.0/24 drop", False, True),
        ("forward priority 0", "oifname inner ip daddr 172.18.0.2 tcp sport 443 drop", False, True),
        ("forward priority 0", "tcp flags & syn == 0 drop", False, True),
        ("forward priority 0", "ct status dnat drop; tcp dport 443 drop", True, False),
        ("forward priority 0", "meta mark 1 drop", False, False),
        ("prerouting priority -300", "ip daddr 172.18.0.2 drop", True, False),
        ("prerouting priority -300", "ip daddr 192.0.2.1 drop", False, True),
        ("prerouting priority -300", "ct state established accept; drop", False, False),
        ("prerouting priority 0", "ip daddr 172.18.0.2 drop", False, True),
        ("postrouting priority 0", "oifname inner drop", False, True),
        ("input priority 0", "policy drop", True, False),
    ],
)
def test_the_firewall(examine, hook, rules, admits, drops):
    uplink = examine(
        f"nft 'table inet mine {{ chain c {{ type filter hook {hook}; {rules}; }}; }}'"
    )
    assert (uplink.admits_replies, uplink.drops_replies) == (admits, drops)
    assert ("table inet mine" in uplink.reply_rule) is not admits
    assert uplink.routes_replies


def test_a_reply_needs_a_route(examine):
    assert not examine("sysctl -qw net.ipv4.conf.eth0.forwarding=0").routes_replies
