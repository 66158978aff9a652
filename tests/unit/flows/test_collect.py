"""Combining the flows of several nodes, and what the page makes of them."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.samples.flows import flow, network, service

from swarm.reports.facts import Facts
from swarm.reports.flows import RecordingFacts
from swarmctl.diagnose.nodes import Answer
from swarmctl.flows.collect import Collector, Observed, by_name
from swarmctl.ui.graph import RECENT, describe_flows
from swarmctl.ui.history import History
from swarmctl.ui.problems import ONGOING, find_problems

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


def on_the_page(*flows, now=100.0, labels=None, container_labels=None):
    services = {
        name: service(name, labels, container_labels=container_labels) for name in ("web", "api")
    }
    state = {"services": {name: {"name": name, "wanted": 0, "running": 0} for name in services}}
    state |= {"containers": {}, "hosts": {}, "paths": {}}
    state |= describe_flows(Observed(flows=flows), state, services, now)
    return state | {"problems": find_problems(state, now)}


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


def test_a_new_rule_may_select_the_client_by_a_container_label():
    state = on_the_page(
        flow("web api 80/tcp refused"),
        labels={"overswarm.allow": "80 from label:role=front"},
        container_labels={"role": "front"},
    )
    assert verdicts(state) == [("api", "allowed", 0)]


def test_removed_services_leave_the_page_at_once_and_containers_after_an_hour():
    servers = ("old", "container=old", "outside=192.0.2.9")
    flows = [flow(f"web {each} 80/tcp allowed") for each in servers]
    assert on_the_page(*flows, flow("old api 1/tcp refused"))["parties"].keys() == {
        "container old",
        "outside",
    }
    assert verdicts(on_the_page(*flows, now=RECENT + 3)) == [("outside", "allowed", 1)]


def test_a_port_scan_is_one_event():
    history = History()
    scan = [flow(f"web api {port}/tcp refused", last=99) for port in (1, 2)]
    for flows in ([], scan[:1], scan, []):
        history.add(state := on_the_page(*flows), 100)
    assert [each["text"] for each in state["events"]] == [
        "Connections from web to api are no longer refused",
        "Connections from web to api are refused",
    ]


def test_refused_connections_are_a_problem_until_a_rule_allows_them():
    refused = flow("web api 5432/tcp refused", 110, last=99)
    (problem,) = on_the_page(refused)["problems"]
    assert (problem["severity"], problem["service"]) == ("bad", "api")
    assert problem["effect"] == "The policy has refused 110 attempts on 5432/tcp."
    assert problem["command"] == "swarm service update --allow-add '5432 from service:web' api"
    assert [each["severity"] for each in on_the_page(refused, now=100 + ONGOING)["problems"]] == [
        "warn"
    ]
    assert on_the_page(refused, labels={"overswarm.allow": "5432 from web"})["problems"] == []


@pytest.mark.parametrize(
    ("text", "is_problem"),
    [
        ("web outside=192.0.2.9 443/tcp refused", True),
        ("unknown=10.8.0.5 api 80/tcp refused", True),
        ("web web vrrp refused", True),
        ("web api vrrp refused", False),
        ("container=gone api 80/tcp refused", False),
        ("web api 80/tcp audited", False),
    ],
)
def test_which_flows_are_a_problem(text, is_problem):
    assert len(on_the_page(flow(text))["problems"]) == is_problem


def test_a_port_scan_is_one_arrow():
    state = on_the_page(
        flow(WEB), *(flow(f"web api {port}/tcp refused") for port in range(100, 400))
    )
    assert [(each["port"], each["count"]) for each in state["flows"].values()] == [
        ("80/tcp", 1),
        ("300 ports", 300),
    ]


def test_the_addresses_of_a_host_name_add_up():
    flows = [flow(f"api outside=192.0.2.{number} 443/tcp allowed", number) for number in (1, 2, 4)]
    flows[:2] = (replace(f, key=replace(f.key, server_names=("a.org", "b.org"))) for f in flows[:2])
    summed = [(each.key.server, each.connections) for each in by_name(flows, {"": ""})]
    assert summed == [("192.0.2.4", 4), ("a.org, b.org", 3)]
