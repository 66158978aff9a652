"""The doctor's tests of the outbound paths of tasks and hosts."""

from dataclasses import replace

import pytest

from swarm.reports.facts import (
    DefaultRouteFacts,
    PublishedPortFacts,
    SurveyFacts,
    TaskFacts,
    WayOut,
)
from swarm.reports.packets import (
    NOWHERE,
    GatewayState,
    Hook,
    ReplyFacts,
    RoutingFault,
    Sighting,
    UplinkFacts,
)
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.packets import Outcome, Seen
from swarmctl.diagnose.probes import outbound
from swarmctl.diagnose.probes.model import (
    Result,
    Survey,
    SurveyedNode,
    SurveyedTask,
)
from swarmctl.diagnose.probes.plan_outbound import plan_way_out

WORKS = UplinkFacts(
    gateway="192.0.2.254",
    gateway_state=GatewayState.ANSWERS,
    routes_replies=True,
    admits_replies=True,
)


def task(address="192.0.2.1", **changes):
    node = SurveyedNode(id="n1", name="w1", address=address, facts=SurveyFacts())
    facts = TaskFacts(
        id="t",
        name="web.1",
        service="web",
        container_id="t",
        way_out=WayOut.OPEN,
        outside_address="192.0.2.2",
        leaves_through_host=True,
    )
    return SurveyedTask(node, replace(facts, **changes))


def judge(tested, sighting):
    *_, probe = plan_way_out(tested)
    there = [Seen(tested.node.host, sighting)]
    outcome = Outcome(journey=probe.journey, answer=ReplyFacts(), there=there)
    return outbound.judge_host(probe, outcome)


def held(uplink=WORKS, **changes):
    uplink = uplink and replace(uplink, **changes)
    return Sighting(station=Hook.LEFT, leaving_on="eth0", is_translated=True, uplink=uplink)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ["192.0.2.2", NOWHERE]),
        ({"outside_address": NOWHERE}, [NOWHERE]),
        # Compatibility with 0.13: its agents send this value.
        ({"outside_address": "", "way_out": WayOut.HOST_HAS_NONE}, [NOWHERE]),
        ({"way_out": WayOut.OWN_ROUTE}, []),
        ({"way_out": WayOut.RESTRICTED}, []),
    ],
)
def test_a_packet_goes_to_the_outside_only_if_its_host_can_hold_it(changes, expected):
    tested = task(**changes)
    planned = list(plan_way_out(tested))
    found = [it.journey.packet.address for it in planned]
    assert found == expected
    if NOWHERE in expected:
        journey = planned[-1].journey
        assert journey.watched == (journey.hold,) == (tested.node.host,)
        assert journey.is_held_locally


NO_ROUTE = Sighting(station=Hook.ROUTING, routing_fault=RoutingFault.NO_ROUTE)


@pytest.mark.parametrize(
    ("sighting", "status", "words"),
    [
        (held(), Status.OK, ""),
        (held(None), Status.UNKNOWN, "malformed"),
        (held(error="no nft"), Status.UNKNOWN, "no nft"),
        (held(gateway_state="silent"), Status.FAILED, "192.0.2.254 of w1 does not answer"),
        (held(gateway_state="misaddressed"), Status.WARNING, "static neighbour entry"),
        (held(gateway_state=""), Status.UNKNOWN, "ARP cannot test the route through eth0"),
        (held(admits_replies=False, drops_replies=True, reply_rule="R"), Status.WARNING, "R drops"),
        (held(admits_replies=False, reply_rule="R"), Status.UNKNOWN, "effect of R"),
        (held(routes_replies=False), Status.WARNING, "does not route the replies"),
        (NO_ROUTE, Status.WARNING, "w1 has no route to outside addresses"),
        (Sighting(station=Hook.DELIVERED), Status.UNKNOWN, "a program on w1 takes"),
    ],
)
def test_what_the_host_shows(sighting, status, words):
    result = judge(task(), sighting)
    assert result.status is status
    assert words in result.text


def test_other_endings_are_left_to_the_general_verdicts():
    assert judge(task(), replace(held(), is_translated=False)) is None
    assert judge(task(), Sighting(station=Hook.FORWARD, drop="a rule")) is None


def test_a_host_with_an_ipv6_address_needs_no_ipv4_route():
    assert judge(task("2001:db8::1"), NO_ROUTE).status is Status.UNKNOWN


@pytest.mark.parametrize("status", [Status.FAILED, Status.WARNING, Status.UNKNOWN])
def test_an_answer_from_another_node_does_not_suffice(status):
    to_node, to_outside = plan_way_out(task())
    worse = Result(subject=to_outside.subject, status=status)
    assert list(outbound.merge([Result(subject=to_node.subject, status=Status.OK), worse])) == [
        worse
    ]


ROUTE = DefaultRouteFacts(interface="eth0", gateway="192.0.2.254", gateway_state="answers")


def host(route=ROUTE, address="192.0.2.2", **facts):
    facts = SurveyFacts(default_route=route, **facts)
    return SurveyedNode(id="n2", name="m1", address=address, facts=facts)


@pytest.mark.parametrize(
    ("node", "status", "words"),
    [
        (host(), Status.OK, ""),
        (host(DefaultRouteFacts()), Status.WARNING, "m1 has no route"),
        (host(DefaultRouteFacts(), "2001:db8::2"), Status.UNKNOWN, "no IPv4 route"),
        (host(replace(ROUTE, gateway_state="silent")), Status.FAILED, "does not answer ARP"),
        (host(DefaultRouteFacts(interface="wg0")), Status.UNKNOWN, "route through wg0"),
        (host(DefaultRouteFacts(error="denied")), Status.UNKNOWN, "denied"),
        (host(None), Status.UNKNOWN, "malformed"),
    ],
)
def test_the_default_route_of_a_host(node, status, words):
    result = outbound.judge_default_route(node)
    assert result.status is status
    assert words in result.text


@pytest.mark.parametrize(
    ("facts", "in_mesh", "with_all", "is_tested"),
    [
        ({"ingress_id": "in"}, True, False, True),
        ({"ingress_id": "in"}, False, True, False),
        ({}, True, True, False),
        ({"has_endpoints": True}, False, True, True),
        ({"has_endpoints": True}, False, False, False),
    ],
)
def test_which_hosts_without_a_task_are_tested(facts, in_mesh, with_all, is_tested):
    tested, other = task(ports=(PublishedPortFacts(in_mesh=in_mesh),)), host(**facts)
    survey = Survey(nodes=[tested.node, other], tasks=[tested])
    assert outbound.hosts_to_test(survey, with_all_containers=with_all) == [other] * is_tested


def test_a_host_with_a_port_is_tested_if_its_task_sends_no_packet():
    tested = task(ports=(PublishedPortFacts(),), leaves_through_host=False)
    survey = Survey(nodes=[tested.node], tasks=[tested])
    assert outbound.hosts_to_test(survey, with_all_containers=False) == [tested.node]


def test_an_isolated_swarm_needs_no_default_routes():
    survey = Survey(nodes=[host(DefaultRouteFacts(), has_endpoints=True)])
    assert outbound.hosts_to_test(survey, with_all_containers=True) == []
