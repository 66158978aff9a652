"""The doctor reports the failures of real traffic that still matter, and no others."""

from dataclasses import replace
from ipaddress import ip_address

import pytest

from agent.diagnostics.unused_addresses import GRACE_SECONDS, Handshake, last_mistake
from agent.dns.departures import MAX_DEPARTURES, Departure, Departures
from agent.dns.failures import MAX_NAMES, FailedNames
from agent.flows.cursor import Element
from agent.flows.refusals import MAX_CLIENTS, MAX_PER_CLIENT, Refusals, Refused
from swarm import model
from swarm.model import Annotations, TaskState
from swarm.reports.facts import Facts
from swarm.reports.flows import FlowKey
from swarm.reports.traffic import (
    RECENT_SECONDS,
    ContainerFailures,
    NameOwner,
    RefusedFlow,
    TrafficFacts,
    UnknownName,
    UnusedAddress,
)
from swarm.settings.policy import STACK_LABEL, Identity, parse_allow, parse_outbound
from swarm.util.durations import SECOND
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.traffic import MAX_LINES, judge_traffic
from swarmctl.diagnose.nodes import Answer

NOW = 1000 * SECOND


def service(name, *networks, aliases=(), replicas=1, stack=""):
    configs = tuple(model.NetworkAttachmentConfig(target=it, aliases=aliases) for it in networks)
    spec = model.ServiceSpec(
        annotations=Annotations(name=name, labels={STACK_LABEL: stack} if stack else {}),
        task=model.TaskSpec(networks=configs),
        replicated=model.ReplicatedService(replicas=replicas),
    )
    return model.Service(id=name, spec=spec)


APP = service("app", "front")
DB = service("db", "back", aliases=("Store",))


def task(of=APP, state=TaskState.RUNNING, desired=TaskState.RUNNING, at=NOW):
    container = model.ContainerStatus(container_id="c1")
    return model.Task(
        service_id=of.id,
        spec=of.spec.task,
        service_annotations=of.spec.annotations,
        status=model.TaskStatus(state=state, container=container, applied_at=at),
        desired_state=desired,
    )


def judge(traffic, services=(APP, DB), tasks=None, only="", others=(), **more):
    networks = [
        model.Network(id=name, spec=model.NetworkSpec(annotations=Annotations(name=name)))
        for name in ("front", "back", "side")
    ]
    facts = ClusterFacts(
        services={it.id: it for it in services},
        tasks=[task()] if tasks is None else tasks,
        networks=networks,
        now=NOW,
        **more,
    )
    answers = [Answer(node_id="w1", node="w1", facts=Facts(traffic=traffic)), *others]
    return list(judge_traffic(answers, facts, only))


def lookups(*names, former_owner="", owners=(), **fields):
    unknown = tuple(UnknownName(name=name, former_owner=former_owner) for name in names)
    fields = {"service": "app", "network_ids": ("front",), **fields}
    failures = ContainerFailures(container_id="c1", names=unknown, **fields)
    return TrafficFacts(containers=(failures,), owners=owners)


def faults(checks):
    return [check.fault for check in checks if check.status is Status.WARNING]


@pytest.mark.parametrize("name", ["db", "store", "tasks.db", "db.back"])
def test_a_name_on_another_network(name):
    (check,) = judge(lookups(name))
    assert check.text.startswith(f"app on w1 could not resolve {name}:")
    assert "db on network back" in check.text
    assert check.fix == "swarm service update --network-add back app"


def test_other_names_are_not_shown():
    (check,) = judge(lookups("db.corp.example", "secret", "db.side"))
    assert check.status is Status.OK


def test_a_service_is_shown_what_it_is_client_or_server_of():
    found = [faults(judge(lookups("db"), only=name)) for name in ("app", "db", "other")]
    assert found == [["other-network"], ["other-network"], []]


def test_the_clients_own_stack_is_preferred():
    app = service("b_app", "front", stack="b")
    foreign = service("a_db", "side", aliases=("db",), stack="a")
    own = service("b_db", "back", aliases=("db",), stack="b")
    (check,) = judge(lookups("db"), (app, foreign, own), [task(app)])
    assert "a_db" not in check.text
    assert check.fix.startswith("swarm service update --network-add back b_app; add it to the")


def test_containers_are_clients_and_servers_even_without_a_manager():
    owner = NameOwner(owner="box\x1b", network_id="back", network="back", names=("box",))
    (check,) = judge(lookups("box", owners=(owner,), service="", container="guest"), (), [])
    assert "box? on network back" in check.text
    assert check.fix == "on w1: swarm network connect back guest"


def test_a_dependency_that_has_arrived_or_is_starting_is_no_fault():
    assert not faults(judge(lookups("db", former_owner="db"), (APP, service("db", "front"))))
    assert not faults(judge(lookups("db"), (service("app", "front", "back"), DB)))


def test_a_dependency_that_has_left_or_has_no_replicas():
    assert faults(judge(lookups("db", former_owner="db"), (APP,))) == ["unknown-name"]
    assert faults(judge(lookups("db"), (APP, service("db", "front", replicas=0)))) == [
        "not-running"
    ]


def test_the_name_of_a_service_whose_tasks_cannot_start():
    db = service("db", "front")
    stuck = model.Task(service_id="db", status=model.TaskStatus(err="no suitable node"))
    (check,) = judge(lookups("db"), (APP, db), [task(), stuck])
    assert "could not resolve db: no task of db is running" in check.text


def handshake(**fields):
    return lookups(addresses=(UnusedAddress(port=80, network="front", **fields),))


@pytest.mark.parametrize(
    ("services", "reason"),
    [
        ((APP, service("db", "front", replicas=0)), "db is stopped or has no replicas"),
        ((APP, service("db", "front")), "no task of db is running"),
        ((), "no task of db is running"),
    ],
)
def test_the_virtual_address_of_a_service_without_tasks(services, reason):
    for only in ("app", "db"):
        (check,) = judge(handshake(address="10.0.1.9", service="db"), services, only=only)
        assert check.text.startswith(f"app on w1 could not connect to db (80/tcp): {reason}")
        assert check.fault == "not-running"


def test_a_service_is_found_by_its_lower_case_name():
    assert faults(judge(handshake(service="db"), (APP, service("DB", "front")), only="DB"))


def test_a_service_that_runs_by_now_is_no_fault():
    db = service("db", "front")
    running = replace(task(db), node_id="W1")
    nodes = {"w1": model.Node(id="W1", status=model.NodeStatus(state=model.NodeState.READY))}
    for traffic in (handshake(address="10.0.1.9", service="db"), lookups("db")):
        assert not faults(judge(traffic, (APP, db), [running], nodes=nodes))


@pytest.mark.parametrize(
    ("fields", "fix"),
    [
        ({"address": "198.51.100.7"}, "if containers need those addresses, create a network"),
        ({"address": "10.0.1.7"}, "if that is an outside host, front needs another subnet. If"),
        ({"address": "198.51.100.7", "former_owner": "db"}, "run 'swarm service update --force"),
    ],
)
def test_an_unused_address_may_be_that_of_an_outside_host(fields, fix):
    (check,) = judge(handshake(**fields))
    assert check.fix.startswith(fix)


def test_an_ended_client_counts_only_if_it_will_fail_again():
    ended = lookups("db", has_ended=True)
    failed = task(state=TaskState.FAILED, desired=TaskState.SHUTDOWN)
    assert faults(judge(ended, tasks=[failed]))
    assert not faults(judge(ended, tasks=[]))
    assert not faults(judge(ended, (replace(APP, stopped=True), DB), [failed]))
    assert not faults(judge(ended, tasks=[task(state=TaskState.COMPLETE)]))
    assert not faults(judge(ended, (service("app", "side"), DB), [failed]))
    assert not faults(judge(ended, (service("app", "front", stack="new"), DB), [failed]))
    assert not faults(judge(lookups("db"), tasks=[task(desired=TaskState.SHUTDOWN)]))


KEY = FlowKey(
    client_kind="service", client="app", server_kind="service", server="db", protocol="tcp", port=80
)


def test_an_ended_clients_refusal_needs_a_task_that_has_failed_since():
    traffic = TrafficFacts(refusals=(RefusedFlow(key=KEY, has_ended=True),))
    assert faults(judge(traffic, tasks=[task(state=TaskState.FAILED)])) == ["policy"]
    assert not faults(judge(traffic, tasks=[task(state=TaskState.FAILED, at=1)]))
    assert not faults(judge(traffic))


@pytest.mark.parametrize(
    ("changes", "command"),
    [
        ({}, "--allow-add '80 from service:app' db"),
        ({"protocol": "icmp", "port": 0}, "--allow-add 'icmp from service:app' db"),
        ({"client_kind": "container", "protocol": "udp"}, "'80/udp from container:app' db"),
        ({"server_kind": "container"}, "--allow 'db=1 from any; 80 from service:app' back"),
        ({"server_kind": "outside", "server": "fd00::1"}, "--outbound-add '80 to fd00::1' app"),
    ],
)
def test_a_refusal_comes_with_the_rule_that_allows_it(changes, command):
    refusal = RefusedFlow(key=replace(KEY, **changes), network="back", server_rules=("1 from any",))
    (check,) = judge(TrafficFacts(refusals=(refusal,)))
    assert command in check.fix
    rules = command.split("'")[1].removeprefix("db=")
    assert (parse_outbound if " to " in rules else parse_allow)(rules)


def test_many_failures_are_summarised():
    keys = (replace(KEY, client=f"app{number:02}") for number in range(MAX_LINES + 1))
    checks = judge(TrafficFacts(refusals=tuple(RefusedFlow(key=key) for key in keys)))
    assert [check.text for check in checks[MAX_LINES:]] == ["further failures concern app10"]


def test_a_node_without_records_is_named():
    silent = Answer(node_id="w2", node="w2", error="it has not answered")
    assert [check.status for check in judge(None)] == [Status.UNKNOWN]
    _, gap = judge(TrafficFacts(), others=[silent])
    assert gap.text == "the failures on w2 are unknown: it has not answered"


def test_junk_does_not_evict_the_names_that_matter():
    names = FailedNames()

    def flood(form, now):
        for number in range(10 * MAX_NAMES):
            names.note(form.format(number), now)
            assert len(names) <= MAX_NAMES

    flood("{}.example", 0)
    names.note("early", 1)
    flood("a{}", 2)
    names.note("repeated", 3)
    names.note("repeated", 4)
    flood("b{}", 5)
    assert {"early", "repeated"} <= names.keys()
    names.note("late", 5 + RECENT_SECONDS)
    assert list(dict(names.recent(5 + RECENT_SECONDS))) == ["late"]


def test_a_port_scan_does_not_evict_other_clients_refusals():
    refusals = Refusals()

    def add(**changes):
        refusals.add(Refused(replace(KEY, **changes), Element("", "", "", 0), Identity(), 0))

    add()
    for port in range(1000):
        add(client="scanner", port=port)
    assert [it.key.client for it in refusals.recent(0)] == ["app", *["scanner"] * MAX_PER_CLIENT]
    for number in range(MAX_CLIENTS):
        add(client=str(number))
    assert len(list(refusals.recent(0))) == MAX_CLIENTS
    assert not list(refusals.recent(RECENT_SECONDS))


def test_the_oldest_departure_is_forgotten():
    departures = Departures()
    departures.note("n1", range(MAX_DEPARTURES + 1), Departure("db", 0))
    assert (departures.get("n1", 0), departures.get("n1", 1)) == (None, ("db", 0))


def test_handshakes_count_after_a_grace_period_and_outside_tests():
    early, late = (Handshake(100 + GRACE_SECONDS + it, ip_address("10.0.1.9"), 80) for it in (0, 5))
    departure = Departure("db", 100)
    assert last_mistake([early], departure, []) is None
    assert last_mistake([late, early], departure, []) == late
    assert last_mistake([late, early], None, [(late.time + 0.5, late.time + 3)]) == early
