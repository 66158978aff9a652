"""Outbound rules with host names, with real packets. The test takes the part of the DNS server."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from support.namespaces import policing, policy_traffic
from support.namespaces.policy_routers import routers_in, task
from support.waiting import eventually

from agent.dataplane.names import outbound_name
from agent.dns.messages import Answer
from agent.policy.gate import MAX_TTL
from agent.policy.outbound import resolved_set, used_set
from agent.policy.rules import OUTBOUND_TABLE
from swarm.settings.policy import OUTBOUND

pytestmark = pytest.mark.long

FOUR, SIX, OTHER = "198.51.100.1", "2001:db8:1::2", "198.51.100.2"


class OutboundTasks:
    """Two tasks of one service, and a host outside with several addresses."""

    def __init__(self, routers):
        self.routers, (self.host, site) = routers, routers.nodes
        self.host.sh("ip -6 addr add 2001:db8:1::1/64 dev eth0 nodad")
        self.host.sh(f"ip route add 198.51.100.0/24 via {site.vtep}")
        site.sh(f"ip -6 addr add {SIX}/64 dev eth0 nodad")
        for address in (FOUR, OTHER):
            site.sh(f"ip addr add {address}/32 dev lo")
        site.call(policy_traffic.echo, [80, 81])
        self.api, self.twin = (routers.box(self.host, task("api"), out=True) for _ in range(2))
        self.limit(self.api, self.twin)

    def limit(self, *boxes):
        limited = {outbound_name(box.endpoint_id): (task("api"), "none") for box in boxes}
        self.host.call(policing.policy_update, limited=limited)

    def rules(self, text):
        self.routers.describe("open", {"api": {OUTBOUND: text}})

    def answer(self, name, *addresses, ttl=MAX_TTL, aliases=(), box=None):
        answer = Answer(name, aliases, tuple((ip_address(each), ttl) for each in addresses))
        interface = outbound_name((box or self.api).endpoint_id)
        return self.host.call(policing.policy_admit, interface, answer)

    def reached(self, box=None, port=80, **more):
        targets = [(address, "tcp", port) for address in (FOUR, SIX, OTHER)]
        return {address for address, _, _ in (box or self.api).connect(targets, **more)[0]}

    def used(self, pattern):
        return self.host.sh(f"nft list set {OUTBOUND_TABLE} {used_set(pattern, 4)}")


@pytest.fixture
def site(tmp_path):
    with routers_in(tmp_path) as routers:
        yield OutboundTasks(routers)


def test_an_answer_allows_its_addresses_for_one_container_while_the_rule_exists(site):
    site.rules("80 to api.example.com, *.example.org")
    assert site.reached() == set()
    assert site.answer("api.example.com", FOUR, SIX)
    assert site.answer("late.example.net", OTHER)
    assert site.reached() == {FOUR, SIX}
    assert site.reached(port=81) == site.reached(site.twin) == set()
    assert site.host.call(policing.policy_check) == 0

    # An answer that the container has already, and a connection that is open.
    site.rules("80 to *.example.net, api.example.com")
    assert site.api.reaches(FOUR, reuse=True)
    assert site.reached() == {FOUR, SIX, OTHER}
    site.rules("80 to *.example.net")
    assert site.reached(reuse=True) == {OTHER}
    assert used_set("api.example.com", 4) not in site.host.sh(f"nft list table {OUTBOUND_TABLE}")

    # A resolver in the container asks for the target of a CNAME record by itself.
    site.answer("www.example.net", aliases=(("edge.cdn.test", 600),))
    for box in (site.api, site.twin):
        site.answer("edge.cdn.test", FOUR, box=box)
    assert (site.reached(), site.reached(site.twin)) == ({FOUR, OTHER}, set())

    site.host.sh("nft flush ruleset")
    eventually(lambda: site.host.call(policing.policy_check), 1)
    eventually(site.reached, {FOUR, OTHER})

    assert FOUR in site.used("*.example.net")
    site.limit(site.twin)
    assert FOUR not in site.used("*.example.net")


def test_a_connection_outlives_its_answer_and_the_limit(site):
    site.host.call(policing.set_constants, "agent.policy.gate", MIN_TTL=0, GRACE=1)
    site.host.call(policing.set_constants, "agent.policy.resolved", MAX_ALLOWED=3)
    site.rules("80 to *.example.org")
    site.answer("a.example.org", FOUR, SIX)
    assert site.reached() == {FOUR, SIX}
    site.answer("b.example.org", OTHER, "192.0.2.1", "192.0.2.2")
    assert site.api.reaches(FOUR, reuse=True)
    assert site.api.reaches(SIX, reuse=True)
    assert site.reached() == {OTHER}

    def connects():  # on a slow machine, the answer may expire first
        site.answer("c.example.org", FOUR, ttl=0)
        return site.api.reaches(FOUR)

    eventually(connects, True)
    resolved = f"nft list set {OUTBOUND_TABLE} {resolved_set('*.example.org', 4)}"
    eventually(lambda: FOUR in site.host.sh(resolved), False)
    assert site.api.reaches(FOUR, reuse=True)
    eventually(lambda: site.api.reaches(FOUR), False)


def test_a_full_set_of_used_addresses_refuses_nothing(site):
    site.host.call(policing.set_constants, "agent.policy.outbound", MAX_USED=1)
    site.rules("80 to a.example.org")
    site.answer("a.example.org", FOUR, OTHER)
    assert site.reached() == {FOUR, OTHER}
    assert site.used("a.example.org").count("198.51.100.") == 1
