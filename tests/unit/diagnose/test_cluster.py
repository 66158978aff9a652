"""What ``swarm doctor`` makes of the nodes' answers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from swarm.contract import AGENT_VERSION_LABEL, ENGINE_PROBLEM_LABEL, UNSEEN_LABEL
from swarm.model import (
    ClientCertificate,
    EngineDescription,
    ManagerStatus,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    Reachability,
)
from swarm.reports.facts import DiskFacts, NodeFacts, ProbeFacts
from swarm.reports.problems import Problem
from swarm.util.durations import DAY, SECOND
from swarmctl.diagnose.check import Check, Status
from swarmctl.diagnose.health.cluster import judge_cluster
from swarmctl.diagnose.health.cluster_facts import ClusterFacts, Connection

NOW = 2_000_000_000 * SECOND
GIB = 1 << 30


def node(state: NodeState = NodeState.READY, manager: Reachability | None = None) -> Node:
    return Node(
        id="n",
        status=NodeStatus(state=state),
        manager_status=None if manager is None else ManagerStatus(reachability=manager),
    )


def answer(number: int, **more: Any) -> NodeFacts:
    values = {
        "version": "1.0",
        "advertise_addr": f"192.0.2.{number}",
        "certificate_expiry": NOW + 60 * DAY,
        "disk_free": 50 * GIB,
        "disk_size": 100 * GIB,
        "gossip_keys": ("a", "b", "c"),
        **more,
    }
    return NodeFacts(**values)


OPEN = ProbeFacts(answered=True, mtu=1500, device_mtu=1500, checksum_offload=True, counted=48)
HEALTHY = ClusterFacts(
    nodes={"m1": node(manager=Reachability.REACHABLE), "w1": node()},
    answers={"m1": answer(1), "w1": answer(2)},
    skews={"m1": 0, "w1": SECOND},
    connections=[Connection(source="m1", target="w1", port=7946, error="")],
    probes={("m1", "w1"): OPEN, ("w1", "m1"): OPEN},
    autolock=True,
    now=NOW,
)


def problems(facts: ClusterFacts) -> list[Check]:
    found = [
        each for each in judge_cluster(facts) if each.status in {Status.WARNING, Status.FAILED}
    ]
    assert all(each.fix for each in found)
    return found


def test_a_healthy_cluster() -> None:
    assert {check.status for check in judge_cluster(HEALTHY)} == {Status.OK}


def untested(facts):
    return {check.name for check in judge_cluster(facts) if check.status is Status.UNKNOWN}


def test_a_check_with_nothing_to_check_does_not_pass():
    down = replace(HEALTHY, nodes={**HEALTHY.nodes, "w1": node(NodeState.DOWN)})
    assert untested(down) == {"ports", "tunnels"}
    silent = replace(HEALTHY, answers={}, errors={"m1": "no answer"}, connections=[], probes={})
    assert untested(silent) == {
        *("versions", "clocks", "certificates", "disk", "gossip", "ports", "tunnels")
    }


def test_a_single_node_has_no_paths_to_test():
    alone = ClusterFacts(nodes={"m1": HEALTHY.nodes["m1"]}, answers={"m1": answer(1)}, now=NOW)
    assert untested(alone) == set()


@pytest.mark.parametrize(
    ("error", "advice"), [("", "TCP 7946 is open"), ("refused", "TCP and UDP")]
)
def test_missing_gossip_is_not_blamed_on_a_port_that_is_open(error, advice):
    facts = replace(
        HEALTHY,
        connections=[Connection(source="m1", target="w1", port=7946, error=error)],
        **with_answer(gossip_missing=("192.0.2.1",)),
    )
    (check,) = (check for check in problems(facts) if check.name == "gossip")
    assert advice in check.fix


def test_a_worker_does_not_speak_for_all_tunnels() -> None:
    worker = ClusterFacts(answers={"w1": answer(1)}, probes={("w1", "m1"): OPEN}, now=NOW)
    for facts, words in ((HEALTHY, "all nodes"), (worker, "this node and all others")):
        (check,) = (each for each in judge_cluster(facts) if each.name == "tunnels")
        assert check.text == f"full-size packets pass between {words}"


def test_a_node_behind_nat_is_not_told_to_open_ports() -> None:
    message = "this node is behind NAT: nobody reaches it. If the NAT is 1:1, do this"
    cut_off = replace(node(), status=NodeStatus(state=NodeState.DISCONNECTED, message=message))
    facts = replace(
        HEALTHY,
        nodes={**HEALTHY.nodes, "w1": cut_off},
        answers={"m1": answer(1, gossip_missing=("192.0.2.2",)), "w1": answer(2, error=message)},
        connections=[Connection(source="m1", target="w1", port=7946, error="timed out")],
        probes={("m1", "w1"): ProbeFacts(), ("w1", "m1"): ProbeFacts()},
    )
    (check,) = problems(facts)
    assert check.text == "w1 gets no tasks: this node is behind NAT: nobody reaches it"
    assert check.fix == "If the NAT is 1:1, do this"


def with_engine_disk(**usage):
    return with_answer(engine_disks=(DiskFacts(path="/data", size=9 * GIB, **usage),))


def with_answer(**more: Any) -> dict[str, Any]:
    return {"answers": {"m1": answer(1), "w1": answer(2, **more)}}


def test_with_etcd_one_manager_is_enough() -> None:
    two = {str(n): node(manager=Reachability.REACHABLE) for n in range(2)}
    assert problems(replace(HEALTHY, nodes=two, has_etcd=True)) == []
    two["1"] = node(manager=Reachability.UNREACHABLE)
    (found,) = problems(replace(HEALTHY, nodes=two, has_etcd=True))
    assert "the swarm needs 1" in found.text


LOST = ProbeFacts(device_mtu=1500)


@pytest.mark.parametrize(
    ("change", "name", "status", "words"),
    [
        ({"nodes": {"w1": node(NodeState.DOWN)}}, "nodes", "failed", "w1 is down"),
        (
            {"nodes": {str(n): node(manager=Reachability(1 + (n > 0))) for n in range(3)}},
            "managers",
            "failed",
            "only 2 of 3",
        ),
        (
            {"nodes": {str(n): node(manager=Reachability.REACHABLE) for n in range(2)}},
            "managers",
            "warning",
            "there are 2",
        ),
        ({"errors": {"w1": "its agent does not answer"}}, "agents", "failed", "w1"),
        (with_answer(error="gossip: port in use"), "agents", "failed", "port in use"),
        (with_answer(version="2.0"), "versions", "warning", "1 have 1.0, 1 have 2.0"),
        ({"skews": {"w1": -60 * SECOND}}, "clocks", "warning", "60 s behind"),
        (with_answer(certificate_expiry=NOW + 2 * DAY), "certificates", "warning", "in 2 days"),
        (with_answer(certificate_expiry=NOW - 1), "certificates", "failed", "has expired"),
        (with_answer(disk_free=GIB // 2), "disk", "warning", "0.5 of 100 GiB"),
        (with_answer(disk_free=0), "disk", "failed", "w1"),
        (with_engine_disk(free=GIB // 2), "disk", "warning", "512 of 9216 MiB"),
        (with_engine_disk(free=0), "disk", "failed", "engine on w1, in /data"),
        (with_engine_disk(free=GIB, inodes=99_000), "disk", "failed", "0 of 99000 inodes"),
        (
            with_answer(gossip_missing=("192.0.2.1", "192.0.2.9")),
            "gossip",
            "failed",
            "no gossip from m1",
        ),
        (with_answer(gossip_health=5), "gossip", "warning", "health score 5"),
        (with_answer(gossip_keys=("x", "y", "z")), "gossip", "failed", "no common encryption key"),
        (
            {"connections": [Connection(source="w1", target="m1", port=2377, error="no answer")]},
            "ports",
            "failed",
            "TCP 2377 of m1 is closed for w1",
        ),
        (
            {"probes": {("m1", "w1"): LOST, ("w1", "m1"): LOST}},
            "tunnels",
            "failed",
            "between m1 and w1",
        ),
        (
            {"probes": {("m1", "w1"): LOST, ("w1", "m1"): replace(LOST, drops=("a rule",))}},
            "tunnels",
            "failed",
            "on w1, a rule drops",
        ),
        (
            {"probes": {("w2", "w1"): LOST, ("w2", "m1"): LOST, ("m1", "w2"): LOST}},
            "tunnels",
            "failed",
            "between w2 and m1, w1",
        ),
        (
            {
                "probes": {
                    ("m1", "w1"): LOST,
                    ("w1", "m1"): replace(LOST, drops=("a rule",)),
                    ("w1", "w2"): replace(LOST, drops=("a rule",)),
                }
            },
            "tunnels",
            "failed",
            "on w1, a rule drops",
        ),
        (
            {"probes": {("m1", "w1"): replace(OPEN, mtu=1400)}},
            "tunnels",
            "warning",
            "above 1400 bytes",
        ),
        (
            {"probes": {("m1", "w1"): replace(OPEN, checksum_offload=False)}},
            "tunnels",
            "warning",
            "card of m1",
        ),
        (
            with_answer(problems=(Problem(text="pids are few", remedy="sysctl x"),)),
            "host",
            "warning",
            "w1: pids are few",
        ),
        ({"autolock": False}, "autolock", "warning", "disk"),
        (
            {"clients": [ClientCertificate(name="ci", expiry=NOW + 3 * DAY)]},
            "certificates",
            "warning",
            "ci expires in 3 days",
        ),
        (with_answer(advertise_addr="2001:4860::1"), "exposure", "warning", "w1: the swarm"),
    ],
)
def test_each_problem_is_reported_once(
    change: dict[str, Any], name: str, status: str, words: str
) -> None:
    (check,) = problems(replace(HEALTHY, **change))
    assert (check.name, check.status) == (name, status)
    assert words in check.text


def test_each_reason_for_the_ordinary_path_is_named_once() -> None:
    """Only one with a remedy is a warning. A node without a data plane says nothing."""
    ipv6, library = Problem(text="it is IPv6"), Problem(text="no library", remedy="install it")
    answers = {
        f"w{i}": answer(i, fast_path=f"off: {each}" if each else "on", fast_path_problem=each)
        for i, each in enumerate((None, None, ipv6, library, ipv6), 1)
    }
    answers["w6"] = answer(6, fast_path="")
    checks = judge_cluster(ClusterFacts(answers=answers, now=NOW))
    assert [(each.status, each.text, each.fix) for each in checks if each.name == "fastpath"] == [
        (Status.OK, "2 nodes on the fast path", ""),
        (Status.OK, "the fast path is off on w3, w5: it is IPv6", ""),
        (Status.WARNING, "the fast path is off on w4: no library", "install it"),
    ]


def test_punctuation_in_a_problem_or_remedy_has_no_meaning():
    problem = Problem(text="a: b; c. d", remedy="e: f; g. h")
    facts = answer(
        1,
        problems=(problem,),
        fast_path=f"off: {problem}",
        fast_path_problem=problem,
    )
    checks = problems(ClusterFacts(answers={"w1": facts}, now=NOW))
    assert [(check.text, check.fix) for check in checks] == [
        (f"the fast path is off on w1: {problem.text}", problem.remedy),
        (f"w1: {problem.text}", problem.remedy),
    ]


@pytest.mark.parametrize("drops", [(), ("a rule",)])
def test_remedies_name_the_configured_data_path_port(drops):
    answers = {"m1": answer(1, data_path_port=7789), "w1": answer(2, data_path_port=7789)}
    probes = {("m1", "w1"): ProbeFacts(drops=drops, port=7789)}
    (check,) = problems(ClusterFacts(answers=answers, probes=probes, now=NOW))
    assert "UDP port 7789 " in check.fix


def test_a_silent_tunnel_has_no_cause_without_evidence():
    silent = {("m1", "w1"): ProbeFacts(), ("w1", "m1"): ProbeFacts()}
    (check,) = problems(replace(HEALTHY, probes=silent))
    assert check.fix.startswith("the cause is unknown")


def test_a_rejected_sender_is_named_instead_of_a_firewall():
    probes = {
        ("m1", "w1"): ProbeFacts(vtep="10.0.0.2", rejected_senders=("203.0.113.2",)),
        ("w1", "m1"): ProbeFacts(vtep="203.0.113.1"),
    }
    (check,) = problems(replace(HEALTHY, probes=probes))
    assert "m1 gets no VXLAN packets from w1 at 10.0.0.2" in check.text
    assert "rejects those from 203.0.113.2" in check.text
    assert check.fix.endswith("run on w1: swarm node set-address --data-path-addr 203.0.113.2")
    assert "firewall" not in check.fix


def test_the_nodes_own_filter_is_not_called_a_firewall():
    drops = ("the rule 'drop' in chain members of table inet overswarm-tunnel",)
    probes = {("m1", "w1"): ProbeFacts(drops=drops), ("w1", "m1"): ProbeFacts()}
    (check,) = problems(replace(HEALTHY, probes=probes))
    assert check.fault == "stale"


def test_the_tested_manager_port_is_named():
    connections = [Connection(source="w1", target="m1", port=3377, error="")]
    checks = judge_cluster(replace(HEALTHY, connections=connections))
    (check,) = (check for check in checks if check.name == "ports")
    assert check.text.startswith("TCP 3377 is open")


def test_a_node_whose_engine_is_down() -> None:
    engine = EngineDescription(labels={ENGINE_PROBLEM_LABEL: "it has not answered. Start it"})
    worker = replace(node(), description=NodeDescription(engine=engine))
    (found,) = problems(replace(HEALTHY, nodes={**HEALTHY.nodes, "w1": worker}))
    assert (found.text, found.fix) == ("w1 runs no images: it has not answered", "Start it")


@pytest.mark.parametrize("state", [NodeState.UNKNOWN, NodeState.DOWN])
@pytest.mark.parametrize(
    ("labels", "command"),
    [
        ({AGENT_VERSION_LABEL: "0.5.0"}, "'swarm node reconnect 192.0.2.7:2377'"),
        ({}, "'docker swarm leave'"),
    ],
)
def test_a_node_that_is_absent_since_a_restore_gets_its_command(state, labels, command) -> None:
    status = ManagerStatus(reachability=Reachability.REACHABLE, leader=True, addr="192.0.2.7:2377")
    engine = EngineDescription(labels={**labels, UNSEEN_LABEL: "true"})
    nodes = {
        "m1": replace(node(), id="m", manager_status=status),
        "w1": replace(node(state), description=NodeDescription(hostname="w1", engine=engine)),
    }
    (found,) = (each for each in problems(replace(HEALTHY, nodes=nodes)) if each.name == "nodes")
    assert "has not connected since the swarm was restored" in found.text
    assert command in found.fix


def test_a_disk_that_does_not_answer_is_not_called_full() -> None:
    answers = {**HEALTHY.answers, "w1": answer(2, disk_free=0, disk_size=0)}
    (check,) = problems(replace(HEALTHY, answers=answers))
    assert check.text == "the disk with the state of w1 has not reported its free space"
