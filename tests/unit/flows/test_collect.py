"""Combining the flows of several nodes, and what the page makes of them."""

from __future__ import annotations

from support.flows import flow, network, service

from swarm.facts import Facts
from swarm.flows import RecordingFacts
from swarmctl.diagnose.nodes import Answer
from swarmctl.flows.collect import Collector, Observed
from swarmctl.ui.graph import RECENT, describe_flows
from swarmctl.ui.history import History

NETWORKS = (network("blue"), network("red"))
WEB = "web api 80/tcp allowed"


def answer(node, *flows, error="", recordings=()):
    return Answer(
        node_id=node, node=node, facts=Facts(flows=flows, recordings=recordings), error=error
    )


def test_counts_of_nodes_add_up_without_those_of_removed_networks():
    answers = [
        answer("m1", flow(WEB, 2, first=5, last=9), flow(WEB, network="gone")),
        answer("w1", flow(WEB, 3, first=4, last=8)),
    ]
    observed = Collector().combine(answers, networks=NETWORKS)
    assert (observed.flows, observed.new, observed.gaps) == (
        (flow(WEB, 5, first=4, last=9),),
        (),
        (),
    )


def test_a_node_that_is_silent_for_a_while_is_named_and_not_counted_twice():
    collector = Collector()
    collector.combine([answer("w1", flow(WEB, 3))], networks=NETWORKS)
    observed = collector.combine([answer("w1", error="no\x1b answer")], networks=NETWORKS)
    assert [gap.text for gap in observed.gaps] == ["the flows of w1 are missing: no? answer"]
    assert observed.flows == (flow(WEB, 3),)
    observed = collector.combine([answer("w1", flow(WEB, 4))], networks=NETWORKS)
    assert (observed.flows, observed.new) == ((flow(WEB, 4),), (flow(WEB, 1),))


def test_a_partial_answer_keeps_idle_flows_and_an_evicted_flow_starts_again():
    collector, idle = Collector(), flow("api db 1/tcp allowed")
    collector.combine([answer("w1", idle, flow(WEB, 3))], networks=NETWORKS)
    again = flow(WEB, 2, first=7, last=7)
    observed = collector.combine([answer("w1", again)], is_full=False, networks=NETWORKS)
    assert (observed.flows, observed.new) == ((idle, again), (again,))


def test_a_loss_concerns_only_its_network_and_the_time_before_it():
    lost = RecordingFacts(network_id="blue", lost=7, last_lost=60 * 10**9)
    observed = Collector().combine([answer("w1", recordings=(lost,))], networks=NETWORKS)
    assert [gap.text for gap in observed.only(["blue"]).gaps] == [
        "w1 reached a limit, and has no record of 7 connections on blue before 1970-01-01T00:01:01Z"
    ]
    assert observed.only(["red"]).gaps == observed.only(since=61 * 10**9).gaps == ()


def on_the_page(*flows, now=100.0, labels=None):
    services = {name: service(name, labels) for name in ("web", "api")}
    state = {"services": {name: {"name": name} for name in services}, "containers": {}}
    return state | describe_flows(Observed(flows=flows), state, services, now)


def verdicts(state):
    return [(each["server"], each["verdict"], each["count"]) for each in state["flows"].values()]


def test_the_page_shows_the_latest_verdict():
    flows = flow(WEB, 9, last=1), flow("web api 80/tcp refused", 2, last=2)
    assert verdicts(on_the_page(*flows)) == [("api", "refused", 2)]
    assert verdicts(on_the_page(*flows, now=RECENT + 3)) == [("api", "allowed", 9)]


def test_the_page_no_longer_marks_what_a_new_rule_allows():
    audited = flow("web api 80/tcp audited")
    assert verdicts(on_the_page(audited)) == [("api", "audited", 1)]
    state = on_the_page(audited, labels={"overswarm.allow": "80 from web"})
    assert verdicts(state) == [("api", "allowed", 1)]


def test_removed_services_leave_the_page_after_an_hour():
    flows = flow("web old 80/tcp allowed"), flow("web outside=192.0.2.9 443/tcp allowed")
    assert on_the_page(*flows)["parties"].keys() == {"service old", "outside"}
    assert verdicts(on_the_page(*flows, now=RECENT + 3)) == [("outside", "allowed", 1)]


def test_a_port_scan_is_one_event():
    history, empty = History(), {"hosts": {}, "problems": [], "paths": {}}
    scan = [flow(f"web api {port}/tcp refused", last=99) for port in (1, 2)]
    for flows in ([], scan[:1], scan):
        state = on_the_page(*flows) | empty
        for each in state["services"].values():
            each["wanted"] = 1
        history.add(state, 100)
    assert [each["text"] for each in state["events"]] == [
        "A connection from web to api on 1/tcp was refused"
    ]


def test_a_port_scan_is_one_arrow():
    state = on_the_page(
        flow(WEB), *(flow(f"web api {port}/tcp refused") for port in range(100, 400))
    )
    assert [(each["port"], each["count"]) for each in state["flows"].values()] == [
        ("80/tcp", 1),
        ("300 ports", 300),
    ]
