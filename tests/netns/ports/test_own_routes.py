"""Published ports of a task that has its own routing rules and NAT."""

from __future__ import annotations

import json
import socket

import pytest
from support.namespaces import service_traffic
from support.namespaces.ingress import Ingress

pytestmark = [pytest.mark.netns, pytest.mark.long]

PREFIXES = ("198.51.100.", "203.0.113.", "2001:db8:1::", "2001:db8:2::")


class Site:
    """A task with a strict reverse path filter, and another machine behind its ``tun0``."""

    def __init__(self, nodes):
        self.ingress = Ingress(nodes)
        self.plane = nodes.one.plane
        self.task = self.ingress.task(nodes.one, "10.0.1.11", "task", may_route=True)
        self.ingress.record(nodes.one, "10.0.1.11")
        self.inner = nodes.world.container()
        self.task.sh(
            f"ip link add tun0 type veth peer name tun0 netns {self.inner.process.pid};"
            "sysctl -w net.ipv4.conf.all.rp_filter=1 net.ipv4.ip_forward=1"
            " net.ipv6.conf.all.forwarding=1"
        )
        for number, end in enumerate((self.task, self.inner), 1):
            end.sh(
                f"ip link set tun0 up; ip addr add 10.77.0.{number}/24 dev tun0;"
                f"ip addr add fd77::{number}/64 dev tun0 nodad;"
                f"ip addr add fe80::{number}:7/64 dev tun0 nodad; ip link set lo up"
            )
        self.inner.sh("ip route add default via 10.77.0.1; ip route add default via fd77::1")
        for hop in ("10.77.0.2", "fd77::2"):
            self.task.sh(f"ip route add default via {hop} table 77")

    def add_rule(self, words):
        self.task.sh(f"ip rule add {words} table 77; ip -6 rule add {words} table 77")
        self.plane.check()
        assert self.plane.check().drift == 0

    def translate(self, ipv4, ipv6):
        rules = [
            f"meta l4proto {{ tcp, udp }} th dport 8000 dnat {to}:9000;"
            for to in (f"ip to {ipv4}", f"ip6 to [{ipv6}]")
        ]
        chain = f"type nat hook prerouting priority -100; {' '.join(rules)}"
        self.task.sh(f"nft 'table inet own {{ chain c {{ {chain} }}; }}'")

    def assert_answers(self, word):
        call = self.ingress.client.call
        for prefix in PREFIXES:
            assert call(service_traffic.ask, f"{prefix}1", 30080) == (word, f"{prefix}9")
            assert call(service_traffic.ask_udp, f"{prefix}1", 30080) == f"{word} {prefix}9"


@pytest.fixture
def site(nodes):
    return Site(nodes)


def test_only_replies_escape_the_tasks_rules(site):
    own = (("10.0.1.11", "198.18.0.1", "10.77.0.1"), ("fd00:1::11", "fd18::1", "fd77::1"))
    for _, far, _ in own:
        site.inner.sh(f"ip addr add {far} dev lo nodad")
        site.inner.call(service_traffic.answer, far, "vpn", 2020)
    for rule in ("priority 20000", "not fwmark 77", "priority 5"):
        site.add_rule(rule)
        site.assert_answers("task")
        for source, far, seen in own:
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                answer = site.task.call(service_traffic.ask_bound, kind, source, far, 2020)
                assert answer == f"vpn {seen}", rule


def default_routes(task, version):
    """Return the default routes of all tables as (metric, device, table), best first."""
    routes = json.loads(task.sh(f"ip -j -{version} route show default table all"))
    return sorted((each.get("metric", 0), each.get("dev"), each.get("table")) for each in routes)


def test_the_reply_route_is_the_worst_default_route_of_all_tables(site):
    """Programs such as strongSwan take the best one for their way out."""
    for hop in ("10.77.0.2", "fd77::2"):
        site.task.sh(f"ip route add default via {hop} metric 1000000")
    for version in (4, 6):
        *others, last = default_routes(site.task, version)
        assert last[1:] == ("eth0", "6007")
        assert 1000000 == others[-1][0] < last[0]


def test_a_better_route_in_the_reply_table_is_removed(site):
    before = [default_routes(site.task, version) for version in (4, 6)]
    better_routes = (
        "ip route add default via 10.0.1.1 dev eth0 onlink proto 84 table 6007;"
        "ip -6 route add default via fe80::1 dev eth0 proto 84 table 6007"
    )
    for change in (
        better_routes,
        f"ip route flush table 6007; ip -6 route flush table 6007; {better_routes}",
        "ip route replace default dev tun0 table 6007",
        "ip -6 route replace default via fd77::2 table 6007",
        "ip route add blackhole default table 6007; ip -6 route add prohibit default table 6007",
    ):
        site.task.sh(change)
        site.plane.check()
        assert [default_routes(site.task, version) for version in (4, 6)] == before, change
        assert site.plane.check().drift == 0
        site.assert_answers("task")


def test_a_port_is_passed_on_to_another_machine(site):
    for address in ("0.0.0.0", "::"):
        site.inner.call(service_traffic.answer, address, "inner", 9000)
    site.translate("10.77.0.2", "fd77::2")
    site.assert_answers("inner")
    site.add_rule("not fwmark 77")
    site.assert_answers("inner")


def test_a_port_is_passed_on_to_another_address_of_the_task(site):
    for address in ("10.77.0.1", "fd77::1"):
        site.task.call(service_traffic.answer, address, "local", 9000)
    site.translate("10.77.0.1", "fd77::1")
    site.assert_answers("local")


def test_tcp_is_answered_while_a_kill_switch_blocks_all_routes(site):
    site.task.sh("ip rule add prohibit; ip -6 rule add prohibit")
    assert site.plane.check().failures == ()
    for prefix in PREFIXES:
        assert site.ingress.client.call(service_traffic.ask, f"{prefix}1", 30080)[0] == "task"


def test_a_replaced_or_deleted_default_route_stays_so(site):
    for change in ("replace default via 10.77.0.2", "del default"):
        site.task.sh(f"ip route {change}")
        site.plane.check()
        assert "gw0" not in site.task.sh("ip route show default")
        assert site.ingress.client.call(service_traffic.ask, "203.0.113.1", 30080)[0] == "task"
