"""What ``swarm trace`` says about groups, floating addresses and gateways."""

from __future__ import annotations

import pytest

from swarm.reports.facts import DeliveryFacts, DifferenceFacts, EndpointFacts, PathFacts
from swarmctl.diagnose.paths.delivery import choose, judge_delivery, judge_holder
from swarmctl.diagnose.paths.names import Located

SOURCE = Located(node="w1", endpoint=EndpointFacts(container="web", network="blue"))
GROUP = {"kind": "multicast", "routed": True, "scope": "swarm", "nodes": 2}


@pytest.mark.parametrize(
    ("delivery", "faults"),
    [
        (GROUP, []),
        (GROUP | {"scope": "off"}, ["no-multicast"]),
        (GROUP | {"scope": "local", "routed": False}, ["no-route", "local-multicast"]),
        (GROUP | {"scope": "local", "nodes": 0}, []),
        (GROUP | {"dropped": 3}, ["rate-limit"]),
        ({"kind": "floating"}, ["no-holder"]),
        ({"kind": "gateway"}, ["no-gateway"]),
        ({"kind": "gateway", "holder": "10.0.1.2"}, []),
    ],
)
def test_faults(delivery, faults):
    hops = judge_delivery(SOURCE, PathFacts(), DeliveryFacts(**delivery))
    assert [hop.fault for hop in hops if hop.fault] == faults


def test_a_bridged_network_is_not_advised_an_option_that_it_refuses():
    group = DeliveryFacts(**GROUP | {"routed": False})
    hop, _ = judge_delivery(SOURCE, PathFacts(bridged=True), group)
    assert "ip route add 224.0.0.0/4" in hop.fix
    assert "--opt" not in hop.fix


def test_the_holders_node_must_agree_and_have_its_route():
    wanted = DeliveryFacts(kind="floating", holder="10.0.1.2")
    for facts, faults in (
        (PathFacts(delivery=wanted), []),
        (PathFacts(delivery=DeliveryFacts(kind="floating")), ["stale"]),
        (PathFacts(delivery=wanted, differences=(DifferenceFacts(text="gone"),)), ["router"]),
    ):
        assert [hop.fault for hop in judge_holder(SOURCE, wanted, facts)] == faults


def test_the_network_with_the_longest_prefix_is_followed():
    routes = [DeliveryFacts(routed=True, target=each) for each in ("0.0.0.0/0", "10.9.0.0/16", "?")]
    answers = [(SOURCE, None), *((SOURCE, PathFacts(delivery=each)) for each in routes)]
    assert choose(answers)[2] is routes[1]
