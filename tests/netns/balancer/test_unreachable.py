"""What the balancer does with connections to backends that seem unreachable."""

from __future__ import annotations

import socket
import time
from functools import partial

import pytest
from support.lab.failover import Clients, ask, serving
from support.namespaces import balancers, dataplanes
from support.namespaces.peers import start_probing
from support.waiting import eventually

from agent.balancer.backends import UNREACHABLE
from agent.balancer.reset_rules import UNANSWERED_SECONDS
from agent.dataplane.names import LIVENESS_LOG_GROUP, LIVENESS_TABLE
from agent.dataplane.plan.liveness_detector import UNREACHABLE_AFTER
from agent.linux.nflog import PacketLog
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.netns, pytest.mark.long]

VIP = "10.0.1.200"
NEAR = "10.0.1.11"
FAR = "10.0.1.12"


@pytest.fixture
def dial(nodes):
    client = nodes.box(nodes.one, "10.0.1.2/24")
    near = nodes.box(nodes.one, f"{NEAR}/24")
    far = nodes.box(nodes.two, f"{FAR}/24")
    with serving({"near": near.netns, "far": far.netns}), Clients() as clients:
        yield partial(clients.dial, client.netns)


@pytest.mark.parametrize("sticky", [False, True])
def test_a_wrong_suspicion_resets_no_connection(nodes, dial, sticky):
    service = partial(nodes.service, VIP, sticky=sticky)
    service(FAR)
    balanced, direct, flow = dial(VIP), dial(FAR), dial(VIP, socket.SOCK_DGRAM)
    assert {ask(balanced), ask(direct), ask(flow)} == {"far"}

    service(FAR, NEAR, tier=UNREACHABLE, lost=True)
    assert {ask(balanced), ask(flow)} == {"far"}
    assert ask(dial(VIP)) in {"near", "far"}

    service(FAR, tier=UNREACHABLE)
    service(NEAR)
    eventually(partial(ask, flow, seconds=1), "near")
    assert {ask(dial(VIP)) for _ in range(20)} == {"near"}
    assert ask(balanced) == "far"

    service(FAR, tier=UNREACHABLE, lost=True)
    for _ in range(2):
        assert {ask(balanced), ask(direct)} == {"far"}
        time.sleep(UNANSWERED_SECONDS / 2 + 0.1)
    assert ask(balanced) == "far"


def test_probing_survives_a_taken_log_group_and_a_firewall_reload(nodes, dial):
    def is_silent():
        ask(dial(FAR, socket.SOCK_DGRAM), seconds=0.1)
        return nodes.one.plane.peers()[0].silent

    with in_netns(nodes.one.netns):
        other_program = PacketLog(LIVENESS_LOG_GROUP, 0)
    with other_program:
        start_probing(nodes.one, nodes.net.id)
        eventually(lambda: "NFLOG group" in str(nodes.one.plane.preflight()), True)
        assert not is_silent()
    chain = "chain input { type filter hook input priority 0; udp dport 4789 drop; }"
    nodes.one.sh(f"nft 'table inet site {{ {chain}; }}'")
    eventually(is_silent, True)
    nodes.one.plane.check()
    assert nodes.one.call(balancers.drift) == 0
    nodes.one.sh("nft flush ruleset")
    eventually(is_silent, False)


def test_probes_do_not_count_while_the_liveness_table_is_damaged(nodes, dial):
    flow = dial(FAR, socket.SOCK_DGRAM)

    def probe(count):
        """Keep the path in use until that many probes were sent, and return the failures."""
        start, _ = nodes.one.call(dataplanes.liveness_counts)

        def counts():
            ask(flow, seconds=1)
            return nodes.one.call(dataplanes.liveness_counts)

        return eventually(counts, lambda now: now[0] >= start + count)[1]

    start_probing(nodes.one, nodes.net.id)
    for damage in ("flush ruleset", f"flush chain inet {LIVENESS_TABLE} input"):
        probe(2)
        nodes.one.sh(f"nft {damage}")
        assert probe(2 * UNREACHABLE_AFTER) == 0
        nodes.one.plane.check()
