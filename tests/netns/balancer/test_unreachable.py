"""What the balancer does with connections to backends that seem unreachable."""

from __future__ import annotations

import socket
from functools import partial

import pytest
from support.lab.failover import Clients, ask, serving
from support.namespaces import balancers
from support.namespaces.peers import start_probing
from support.waiting import eventually

from agent.balancer.backends import UNREACHABLE
from agent.dataplane.names import LIVENESS_LOG_GROUP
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
    eventually(partial(ask, balanced), "ConnectionResetError")
    assert ask(direct) == "far"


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
