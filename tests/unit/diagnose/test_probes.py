"""The doctor's choice of test packets, and its verdicts on them."""

from dataclasses import replace

import pytest

from swarm.model import Task
from swarm.reports.facts import (
    BackendState,
    ClientFacts,
    EndpointFacts,
    ListenerFacts,
    PublishedPortFacts,
    SurveyFacts,
    TaskEndpointFacts,
    TaskFacts,
    WayOut,
)
from swarm.reports.packets import Hook, Reply, ReplyFacts, RoutingFault, Sighting
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.listeners import accepts
from swarmctl.diagnose.paths.packets import Outcome, Seen
from swarmctl.diagnose.probes import (
    plan_overlay,
    plan_published,
    report,
    rounds,
    verdicts,
)
from swarmctl.diagnose.probes.interior import judge_task
from swarmctl.diagnose.probes.model import (
    Client,
    Clients,
    Probe,
    Result,
    Subject,
    SurveyedNode,
    SurveyedTask,
    Topic,
)
from swarmctl.diagnose.probes.plan_overlay import Coverage


def node(number, **facts):
    address = f"192.0.2.{number}"
    survey = SurveyFacts(**{"addresses": (address,), "ingress_id": "in", **facts})
    return SurveyedNode(id=f"n{number}", name=f"w{number}", address=address, facts=survey)


def endpoint(network, address, state=BackendState.SERVING):
    facts = EndpointFacts(
        network_id=network,
        network=network,
        addresses=(address,),
        service="web",
        virtual_ips=("10.0.1.2",),
    )
    return TaskEndpointFacts(endpoint=facts, is_ingress=network == "in", state=state)


def listener(port=80, protocol="tcp", address="0.0.0.0", **more):
    return ListenerFacts(protocol=protocol, address=address, port=port, **more)


NODES = (node(1), node(2))
PORT = PublishedPortFacts(protocol="tcp", published=8080, target=80, in_mesh=True, clients="any")
WITHOUT_IPV6 = replace(endpoint("blue", "10.0.1.3"), lacks_ipv6=True)
UDP_PORT = replace(PORT, protocol="udp")
CLIENT = Client(
    NODES[1],
    ClientFacts(endpoint=EndpointFacts(container_id="c", network_id="blue"), is_backend=True),
)


def task(**changes):
    facts = TaskFacts(
        id="t",
        name="web.1",
        service="web",
        container_id="t",
        endpoints=(endpoint("blue", "10.0.1.3"), endpoint("in", "10.0.0.3")),
        ports=(PORT,),
        listeners=(listener(),),
    )
    return SurveyedTask(NODES[0], replace(facts, **changes))


def all_probes(tested, nodes=NODES, client=CLIENT):
    servers = list(plan_overlay.servers_of(tested))
    planned = [
        *plan_published.plan_ports(tested, nodes),
        *plan_overlay.plan_overlay(Clients({it: [client] for it in servers}), Coverage.NODES),
    ]
    for entrance in plan_published.entrances([tested], nodes):
        planned += plan_published.plan_entrance(entrance, nodes)
    return [it for it in planned if isinstance(it, Probe)]


@pytest.mark.parametrize("in_mesh", [True, False])
@pytest.mark.parametrize(("protocol", "may_route"), [("udp", False), ("tcp", True), ("udp", True)])
def test_a_packet_that_could_do_harm_cannot_get_past_a_watch(protocol, may_route, in_mesh):
    port = replace(PORT, protocol=protocol, in_mesh=in_mesh)
    tested = task(ports=(port,), listeners=(listener(protocol=protocol),), may_route=may_route)
    journeys = [it.journey for it in all_probes(tested) if it.journey.packet.protocol != "icmp"]
    assert len(journeys) == (4 if in_mesh else 3)
    for journey in journeys:
        assert (journey.hold or tested.hop) in journey.watched
        assert journey.hold or journey.packet.address != "10.0.1.2"
        assert journey.hold or journey.steering or not in_mesh or journey.packet.container_id


def test_no_udp_packet_goes_to_a_port_without_a_socket():
    (result,) = plan_published.plan_ports(task(ports=(UDP_PORT,)), NODES)
    assert (result.status, result.fault) == (Status.WARNING, "not-listening")


def test_the_routers_of_a_network_with_a_policy_are_always_watched():
    client = CLIENT._replace(facts=replace(CLIENT.facts, has_policy=True))
    probes = all_probes(task(ports=()), client=client)
    assert len(probes) == 2
    for probe in probes:
        assert probe.journey.watched == probe.journey.path[1:3]


@pytest.mark.parametrize(
    ("port", "entry", "sender"),
    [
        (PORT, node(1), "w2"),
        (replace(PORT, clients="192.0.2.2"), node(1), "w2"),
        (replace(PORT, clients="198.51.100.0/24"), node(1), "w1"),
        (
            replace(PORT, prefixes=("10.9.0.0/16",)),
            node(1, addresses=("192.0.2.1", "10.9.0.1")),
            "w1",
        ),
        (PORT, node(1, addresses=("10.9.0.1",)), "w2"),
        (UDP_PORT, node(1, addresses=("10.9.0.1",)), "w1"),
    ],
)
def test_only_an_admitted_node_tests_a_port_from_outside(port, entry, sender):
    *notes, probe = plan_published.plan_entrance(
        plan_published.Entrance(entry, port, [task()]), (entry, NODES[1])
    )
    assert probe.journey.path[0].node == sender
    assert [it.status for it in notes] == [Status.UNKNOWN] * (sender == "w1")


def test_a_node_without_the_port_is_left_out():
    nodes = (node(1), node(2, contested_ports=("8080/tcp",)))
    assert [it.node.name for it in plan_published.entrances([task()], nodes)] == ["w1"]
    assert not plan_published.entrances(
        [task(ports=(replace(PORT, prefixes=("10.9.0.0/16",)),))], nodes
    )


def test_only_some_ports_are_tested_on_a_network():
    many = task(listeners=tuple(listener(port) for port in range(1, 20)))
    assert [it.port for it in plan_overlay.servers_of(many)] == [
        *range(1, plan_overlay.MAX_PORTS + 1)
    ]
    client_socket = task(listeners=(listener(40000, "udp"), listener(address="127.0.0.1")))
    assert [it.protocol for it in plan_overlay.servers_of(client_socket)] == ["icmp"]


@pytest.mark.parametrize(
    ("bound", "address", "expected"),
    [
        ("0.0.0.0", "10.0.0.3", True),
        ("0.0.0.0", "fd00::3", False),
        ("::", "10.0.0.3", True),
        ("::ffff:10.0.0.3", "10.0.0.3", True),
        ("::ffff:127.0.0.1", "10.0.0.3", False),
        ("10.0.1.3", "10.0.0.3", False),
    ],
)
def test_which_addresses_a_socket_accepts(bound, address, expected):
    assert accepts(listener(address=bound), address) is expected


def entrance_probe():
    """From w2 to the port of w1. Its hops are both hosts, the router and the task."""
    (probe,) = plan_published.plan_entrance(
        plan_published.Entrance(NODES[0], PORT, [task()]), NODES
    )
    return probe


def verdict(probe, there, back=(), reply=Reply.NONE):
    """Judge a packet from its last sightings, which are pairs of a hop's number and its facts."""

    def seen(sightings):
        defaults = {"destination": "10.0.0.3", "port": 80, "arrived_on": "a", "reply_on": "a"}
        return [Seen(probe.journey.path[at], Sighting(**defaults | it)) for at, it in sightings]

    outcome = Outcome(
        journey=probe.journey, answer=ReplyFacts(reply=reply), there=seen(there), back=seen(back)
    )
    ending = None if verdicts.has_passed(probe, outcome) else verdicts.ending_of(probe, outcome)
    return ending and verdicts.judge(probe, outcome, ending)


LEFT = {"station": Hook.LEFT, "leaving_on": "a"}
DELIVERED = {"station": Hook.DELIVERED}
DROPPED = {"station": Hook.FORWARD, "drop": "a rule", "drop_table": "mine"}


@pytest.mark.parametrize(
    ("there", "back", "status", "words"),
    [
        ([(0, LEFT)], [], Status.UNKNOWN, "admits only the swarm's own ports"),
        ([(0, DROPPED)], [], Status.UNKNOWN, "admits only the swarm's own ports"),
        ([(0, {"station": Hook.ROUTING})], [], Status.FAILED, "does not route them"),
        ([(3, DELIVERED)], [(3, LEFT), (0, DROPPED)], Status.WARNING, "replies end on w2"),
        ([(1, DROPPED)], [], Status.WARNING, "end on w1, where a rule drops"),
        ([(1, DROPPED | {"drop_table": "overswarm-clients"})], [], Status.UNKNOWN, "allowlist"),
        ([(1, DROPPED | {"drop_table": "overswarm-forward"})], [], Status.FAILED, "a rule drops"),
        ([(1, {"station": Hook.FORWARD})], [], Status.WARNING, "outside nftables"),
        ([(1, DELIVERED)], [], Status.FAILED, "does not pass them on"),
        ([(1, LEFT)], [], Status.FAILED, "leaving w1 through a, for 10.0.0.3"),
        ([(2, LEFT)], [], Status.FAILED, "leaving the router"),
        ([(2, LEFT | {"destination": "10.0.0.9"})], [], Status.UNKNOWN, "not tested"),
        ([(3, DROPPED)], [], Status.FAILED, "end in web.1 on w1"),
        ([(3, DROPPED | {"drop_may_select": True})], [], Status.WARNING, "end in web.1 on w1"),
        ([(3, DELIVERED)], [], Status.FAILED, "which does not answer"),
        ([(3, DELIVERED | {"reply_on": ""})], [], Status.FAILED, "no route for replies"),
        ([(3, DELIVERED | {"port": 81})], [], Status.FAILED, "without being translated"),
        ([(3, DELIVERED)], [(3, LEFT | {"leaving_on": "b"})], Status.FAILED, "leave through b"),
        ([(3, DELIVERED)], [(3, LEFT), (1, LEFT)], Status.WARNING, "replies are last seen"),
        ([(3, DELIVERED)], [(3, LEFT), (0, DELIVERED)], Status.FAILED, "refuses them"),
    ],
)
def test_the_last_sighting_decides(there, back, status, words):
    result = verdict(entrance_probe(), there, back)
    assert result.status is status
    assert words in result.text


@pytest.mark.parametrize(
    ("fault", "fix"),
    [
        (RoutingFault.FORWARDING_OFF, "sysctl -w net/ipv4/conf/a/forwarding=1"),
        (RoutingFault.REVERSE_PATH, "the path back leads through a"),
        (RoutingFault.NO_ROUTE, "'ip rule'"),
        ("", "the cause is unknown"),
    ],
)
def test_a_remedy_for_routing_needs_evidence(fault, fix):
    result = verdict(entrance_probe(), [(1, {"station": Hook.ROUTING, "routing_fault": fault})])
    assert fix in result.fix


def test_nothing_between_the_nodes_excuses_a_nodes_own_packet():
    _, probe = plan_published.plan_entrance(
        plan_published.Entrance(NODES[0], PORT, [task()]), NODES[:1]
    )
    assert verdict(probe, [(0, LEFT)]).status is Status.FAILED
    assert verdict(probe, [(2, DELIVERED)], [(2, LEFT), (0, LEFT)]).status is Status.FAILED


def test_an_answer_counts_only_if_it_has_come_through_the_mesh():
    assert verdict(entrance_probe(), [(2, LEFT)], reply=Reply.ACCEPTED) is None
    assert (
        "another program" in verdict(entrance_probe(), [(1, DELIVERED)], reply=Reply.ACCEPTED).text
    )


@pytest.mark.parametrize(
    ("destination", "status", "words"),
    [("172.17.0.99", Status.FAILED, "NAT on w1 sends"), ("172.18.0.2", Status.WARNING, "a rule")],
)
def test_a_stale_nat_rule_is_not_blamed_on_the_firewall(destination, status, words):
    tested = task(ports=(replace(PORT, in_mesh=False),), addresses=("172.18.0.2",))
    from_own_node, _ = plan_published.plan_ports(tested, NODES)
    result = verdict(from_own_node, [(0, DROPPED | {"destination": destination})])
    assert result.status is status
    assert words in result.text


def test_a_task_need_not_answer_pings_and_a_client_need_not_reach_every_server():
    (ping,) = all_probes(task(ports=(), listeners=()))
    assert verdict(ping, [(3, DROPPED)]) is None
    assert verdict(ping, [(3, DELIVERED)]) is None
    assert verdict(ping, [(1, LEFT)]).status is Status.FAILED
    assert (
        verdict(ping, [(0, {"station": Hook.ROUTING, "routing_fault": "no-route"})]).status
        is Status.WARNING
    )


@pytest.mark.parametrize(
    ("changes", "status", "fault"),
    [
        ({"missing_networks": ("blue",)}, Status.FAILED, "no-backend"),
        ({"endpoints": (endpoint("blue", "::3", "withdrawn"),)}, Status.FAILED, "no-backend"),
        ({"endpoints": (endpoint("blue", "::3", "starting"),)}, Status.WARNING, "no-backend"),
        ({"endpoints": (endpoint("blue", "::3", "portless"),)}, None, ""),
        ({"way_out": WayOut.NO_ROUTE}, Status.FAILED, "outside"),
        ({"way_out": WayOut.NO_ROUTE, "may_route": True}, Status.WARNING, "outside"),
        ({"way_out": WayOut.OWN_ROUTE}, Status.UNKNOWN, ""),
        ({"error": "it has ended"}, Status.UNKNOWN, ""),
        ({"is_on_host": True, "ports": (), "endpoints": ()}, Status.UNKNOWN, ""),
        ({"endpoints": (WITHOUT_IPV6,)}, Status.WARNING, "no-answer"),
        ({"endpoints": (WITHOUT_IPV6,), "listeners": ()}, None, ""),
    ],
)
def test_what_a_survey_shows(changes, status, fault):
    results = [it for it in judge_task(task(**changes)) if it.status is not Status.OK]
    assert [(it.status, it.fault) for it in results] == [(status, fault)] * bool(status)


def test_a_backend_that_the_clients_node_lacks_is_a_failure():
    client = CLIENT._replace(facts=replace(CLIENT.facts, is_backend=False))
    (server,) = plan_overlay.servers_of(task())
    results = [
        it
        for it in plan_overlay.plan_overlay(Clients({server: [client]}), Coverage.NODES)
        if isinstance(it, Result)
    ]
    assert [(it.status, it.fault) for it in results] == [(Status.FAILED, "stale")]


@pytest.mark.parametrize("is_one_cause", [True, False])
def test_a_long_report_is_shortened_but_names_every_service(is_one_cause):
    names = [f"service-{number:02}" for number in range(30)]
    results = [
        Result(
            subject=Subject(Topic.OVERLAY, name),
            status=Status.FAILED,
            title=f"a task of {name}",
            text="no answer from {}" + ("" if is_one_cause else f", cause {number}"),
        )
        for number, name in enumerate(names)
    ]
    checks = list(report.report(results))
    assert len(checks) == (1 if is_one_cause else report.MAX_LINES + 1)
    assert {check.status for check in checks} == {Status.FAILED}
    assert all(any(name in check.text for check in checks) for name in names)


def test_a_sample_has_as_many_services_as_possible():
    tasks = [Task(id=str(number), service_id="large") for number in range(500)]
    tasks += [Task(id=name, service_id=name) for name in "abc"]
    drawn = rounds.sample(tasks, 10)
    assert len({it.id for it in drawn}) == 10
    assert {it.service_id for it in drawn} == {"large", *"abc"}
