"""The judge of container histories accepts the documented differences, and nothing worse."""

from __future__ import annotations

from dataclasses import replace

import pytest

from conformance import outcomes
from conformance.container_histories.facts import AUTOMATIC, NO_REPLY, UNKNOWN, Key, facts_of
from conformance.container_histories.generator import generate
from conformance.container_histories.implied import implied_by
from conformance.container_histories.model import (
    ENGINE,
    FIXED_MAC,
    GROUP_SIZE,
    HOSTS,
    MANAGER,
    RESTARTS,
    SOCKETS,
    SWARM,
    WORKER,
    Action,
    History,
    Result,
    Step,
)
from conformance.container_histories.rules import RULES, STATUS_RULES, Difference
from conformance.container_histories.verdict import judge

CONNECT = Step(Action.CONNECT, WORKER, ENGINE, "app", "blue", is_refused=True)
MAC = FIXED_MAC + "00:01"


def snapshot(digit):
    """Return a snapshot of one container, whose IDs and address are made of ``digit``."""
    address, container_id, network_id = f"10.0.{digit}.{digit}", f"c{digit}" * 32, digit * 25
    short = container_id[:12]
    endpoint = {
        "NetworkID": network_id,
        "EndpointID": digit * 64,
        "IPAMConfig": None,
        "IPAddress": address,
        "Gateway": "",
        "GwPriority": 0,
        "MacAddress": MAC,
        "Links": ["app:db"],
        "DNSNames": ["app", short],
    }
    answers = {f"name {short}": [address], "name db": [address], "name web": []}
    answers |= {"reach app/blue": short, "reverse app/blue": ["app.blue."]}
    inside = {
        "answers": answers,
        "interfaces": {f"eth{digit}": {"address": address, "mac": MAC, "mtu": 1450, "sysctl": 0}},
        "source": f"172.18.0.{digit}",
        "hosts": f"127.0.0.1\tlocalhost\n{address}\t{short}\n",
    }
    app = {"host": WORKER, "id": container_id, "state": "running", "hostname": short}
    app |= {"mode": "blue", "ports": {}, "endpoints": {"blue": endpoint}, "inside": inside}
    blue = {"Name": "blue", "Id": network_id, "Driver": "overlay", "Scope": "swarm", "Labels": {}}
    blue |= {"Internal": False, "Attachable": True, "IPAM": {"Config": []}}
    blue["Containers"] = {container_id: {"Name": "app", "IPv4Address": f"{address}/24"}}
    return {
        "ids": {"blue": network_id},
        "containers": {"app": app},
        "published": {"app": short},
        "networks": {WORKER: {"listed": [blue], "inspected": {"blue": blue}}},
    }


def verdict_on(ours, docker, step=CONNECT):
    return judge(History(0, (step,)), [ours], [docker])


def test_other_ids_and_automatic_addresses_make_no_difference():
    verdict = verdict_on(Result(snapshot=snapshot("1")), Result(snapshot=snapshot("2")))
    assert (verdict.objections, verdict.rules) == ({}, set())


def test_a_sound_swarm_gives_the_implied_answers():
    facts, implied = facts_of(snapshot("1")), implied_by(snapshot("1"))
    assert implied[Key("name", "app", "db")] == ["app/blue"]
    assert implied == {key: facts.get(key) for key in implied}


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("containers.app.state", "exited"),
        ("containers.app.endpoints", {}),
        ("containers.app.endpoints.blue.Links", None),
        ("containers.app.endpoints.blue.NetworkID", "f" * 64),
        ("containers.app.endpoints.blue.FutureSetting", "on"),
        ("containers.app.inside.answers.name c1c1c1c1c1c1", []),
        ("containers.app.inside.answers.name db", ["10.0.1.9"]),
        ("containers.app.inside.answers.name db", ["10.0.1.1", "10.0.1.1"]),
        ("containers.app.inside.answers.name web", ["10.0.1.1"]),
        ("containers.app.inside.answers.name web", None),
        ("containers.app.inside.answers.reach app/blue", "stranger"),
        ("containers.app.inside.answers.reach app/blue", None),
        ("containers.app.inside.answers.reverse app/blue", []),
        ("containers.app.inside.interfaces.eth1.mac", "02:42:0a:00:01:01"),
        ("containers.app.inside.source", ""),
        ("containers.app.inside.hosts", ""),
        ("published.app", []),
        ("networks.worker.listed", []),
        ("networks.worker.inspected.blue.Attachable", False),
        (
            "networks.worker.inspected.blue.Containers",
            {"f" * 64: {"Name": "app", "IPv4Address": "10.0.1.1/24"}},
        ),
    ],
)
def test_a_fault_in_a_snapshot_fails(path, value):
    part = ours = snapshot("1")
    *parents, last = path.split(".")
    for parent in parents:
        part = part[parent]
    part[last] = value
    assert verdict_on(Result(snapshot=ours), Result(snapshot=snapshot("2"))).objections


@pytest.mark.parametrize("run", [[], [Result(breakdown="TimeoutError()")]])
def test_a_run_that_breaks_off_fails(run):
    assert "breaks off" in judge(History(0, (CONNECT,)), run, [Result()]).objections[0]


OVERLAY = {"Id": "<id:blue>", "Scope": "swarm", "Attachable": True}
BRIDGE = {"Id": "<id:<prefix:blue>>", "Scope": "local", "Attachable": False}
NAMES = ["<short:new>", "new"]
FACTS = {
    Key("inspected", MANAGER, "blue"): OVERLAY,
    Key("inspected", MANAGER, "private"): OVERLAY | {"Attachable": False},
    Key("members", WORKER, "used"): ["<id:app> app app/used/24"],
    Key("listed", MANAGER, "<prefix:blue>"): [BRIDGE],
    Key("inspected", MANAGER, "<prefix:blue>"): OVERLAY,
    Key("IPPrefixLen", "app", "<prefix:blue>"): 24,
    Key("name", "app", "known"): ["known/blue"],
    Key("state", "app"): "running",
    Key("state", "new"): "created",
    Key("hostname", "new"): "<short:new>",
}
"""Docker's other facts in the examples."""
IMPLIED = {
    Key("name", "app", "db"): ["a/blue", "b/blue"],
    Key("name", "app", "cache"): ["lost/blue"],
    Key("name", "app", "lost"): ["lost/blue"],
    Key("name", "app", "queue"): ["known/blue"],
    Key("name", "app", "known"): ["known/blue"],
    Key("reverse", "app", "Big/blue"): ["Big.blue."],
    Key("reach", "app", "a/blue"): "a",
    Key("reach", "app", "a/private"): None,
}
EXAMPLES = [
    ("balancer worker blue", True, None, []),
    ("IPAMConfig app blue", AUTOMATIC, None, ["10.100.1.200"]),
    ("reverse app Big/blue", ["Big.blue."], ["big.blue."], [None, ["big."], ["a.blue."]]),
    ("name app db", ["a/blue"], ["a/blue", "b/blue"], [None, ["b/blue"], [NO_REPLY]]),
    ("name app db", None, ["a/blue", "b/blue"], [["a/blue"], [UNKNOWN, "a/blue", "b/blue"]]),
    ("name app cache", ["other/bridge"], ["lost/blue"], [None, ["a/blue"]]),
    ("reach app a/blue", None, "a", ["b"]),
    ("inspected manager <prefix:blue>", OVERLAY, BRIDGE, [None, BRIDGE | {"Id": UNKNOWN}]),
    ("members manager <prefix:blue>", None, ["<id:app> app app/<prefix:blue>/24"], [[UNKNOWN]]),
    ("DNSNames new blue", None, NAMES, [["new"], [*NAMES, "db"]]),
    ("NetworkID new blue", None, "<id:blue>", [UNKNOWN, "<id:private>"]),
]
"""A fact, Docker's value, an accepted value of ours, and worse ones."""


def accepting_rules(fact, docker, ours):
    key = Key(*fact.split())
    case = Difference(key, FACTS | {key: ours}, FACTS | {key: docker}, IMPLIED)
    return {rule.name for rule in RULES if key.aspect in rule.aspects and rule.applies(case)}


@pytest.mark.parametrize(("fact", "docker", "ours", "worse"), EXAMPLES)
def test_a_rule_accepts_its_difference_and_nothing_worse(fact, docker, ours, worse):
    assert len(accepting_rules(fact, docker, ours)) == 1
    assert not [value for value in worse if accepting_rules(fact, docker, value)]


@pytest.mark.parametrize(
    ("fact", "docker", "ours"),
    [
        ("balancer worker blue", None, True),
        ("IPAMConfig app blue", "10.100.1.200", None),
        ("name app db", ["a/private"], ["a/blue", "b/blue"]),
        ("name app queue", ["other/bridge"], ["known/blue"]),
        ("reach app a/private", None, "a"),
        ("reach app a/private", "a", None),
        ("inspected worker blue", None, OVERLAY),
        ("inspected worker private", None, OVERLAY | {"Attachable": False}),
        ("inspected worker removed", None, OVERLAY),
        ("listed manager blue", [OVERLAY], None),
        ("listed worker used", [OVERLAY], None),
        ("listed worker bridge", [BRIDGE], None),
        ("DNSNames new blue", NAMES, None),
        ("NetworkID app blue", None, "<id:blue>"),
    ],
)
def test_no_rule_applies_outside_its_situation(fact, docker, ours):
    assert not accepting_rules(fact, docker, ours)


STATUS_EXAMPLES = [
    (CONNECT, Result(409, "app is already attached to network blue"), 403),
    (CONNECT, Result(500, "rpc error: code = NotFound desc = network blue not found"), 404),
    (replace(CONNECT, action=Action.DISCONNECT), Result(404, "network blue not found"), 500),
]
"""A refused command, Docker's result, and an accepted status of ours."""


@pytest.mark.parametrize(("step", "docker", "status"), STATUS_EXAMPLES)
def test_a_refusal_may_have_one_other_status(step, docker, status):
    statuses = {0, 400, 403, 404, 409, 500, 503}
    accepted = {ours for ours in statuses if not verdict_on(Result(ours), docker, step).objections}
    assert accepted == {status, docker.status}
    assert verdict_on(Result(status), Result(), step).objections


def test_a_loss_of_the_engines_socket_is_not_accepted_on_the_swarms():
    step, docker, status = STATUS_EXAMPLES[0]
    assert verdict_on(Result(status), docker, replace(step, socket=SWARM)).objections


def test_each_rule_has_an_example_and_a_row_in_the_manual():
    shown = {name for example in EXAMPLES for name in accepting_rules(*example[:3])}
    for step, docker, status in STATUS_EXAMPLES:
        shown |= verdict_on(Result(status), docker, step).rules
    assert shown == {rule.name for rule in (*RULES, *STATUS_RULES)}
    assert shown == outcomes.documented("container-histories")


def test_the_seeds_draw_every_action_on_both_hosts_and_sockets():
    steps = [step for seed in range(40) for step in generate(seed).steps]
    assert {step.action for step in steps} == set(Action)
    for action in RESTARTS:
        assert {step.host for step in steps if step.action is action} == set(HOSTS)
    for action in (Action.CONNECT, Action.COMPOSE, Action.NETWORK_PRUNE):
        assert {step.socket for step in steps if step.action is action} == set(SOCKETS)
    assert {step.socket for step in steps if step.is_refused} == set(SOCKETS)


def test_a_group_shares_its_host_wide_steps():
    def events(seed):
        return [replace(step, running=None) for step in generate(seed).steps if step.is_host_wide]

    assert events(0) == events(GROUP_SIZE - 1) != events(GROUP_SIZE)


def test_a_history_ends_by_restarting_every_container():
    for seed in range(40):
        steps = generate(seed).steps
        ending = {(step.action, step.container) for step in steps[-len(steps[-1].running) :]}
        assert ending == {(Action.RESTART, name) for name in steps[-1].running}
