"""The doctor shows a finding where it matters, once, and with its cause."""

from dataclasses import replace

import pytest

from swarm import model
from swarm.reports.facts import Facts, HostCheck, NodeFacts
from swarmctl.diagnose.check import note
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.one_service import judge_agents_of
from swarmctl.diagnose.health.other_hosts import judge_other_hosts, merge_repeated
from swarmctl.diagnose.health.services import judge_services
from swarmctl.diagnose.nodes import Answer

WEB = model.Service(
    id="web",
    spec=model.ServiceSpec(
        annotations=model.Annotations(name="web"),
        task=model.TaskSpec(networks=(model.NetworkAttachmentConfig(target="blue"),)),
        replicated=model.ReplicatedService(replicas=2),
    ),
)
TASK = model.Task(
    service_id="web",
    node_id="w1",
    status=model.TaskStatus(state=model.TaskState.RUNNING),
    desired_state=model.TaskState.RUNNING,
)
READY = model.NodeStatus(state=model.NodeState.READY)
FACTS = ClusterFacts(
    nodes={name: model.Node(id=name, status=READY) for name in ("w1", "w2")},
    networks=[
        model.Network(
            id=name,
            spec=model.NetworkSpec(
                annotations=model.Annotations(name=name), ingress=name == "ingress"
            ),
        )
        for name in ("blue", "blue-2", "ingress")
    ],
    tasks=[TASK],
    now=0,
)
HOST_MODE = model.Endpoint(ports=(model.PortConfig(),))
MESH = replace(HOST_MODE, virtual_ips=(model.VirtualIP(network_id="ingress"),))


@pytest.mark.parametrize(
    ("error", "endpoint", "nodes"),
    [
        ("published ports: no", MESH, ["w1", "w2"]),
        ("published ports: no", HOST_MODE, ["w1"]),
        ("published ports: no", None, []),
        ("1248 bytes for network blue, which needs 1280", None, ["w1", "w2"]),
        ("network blue-2 could not be restored", MESH, []),
    ],
)
def test_a_service_is_shown_the_agents_errors_that_concern_it(error, endpoint, nodes):
    facts = replace(FACTS, answers=dict.fromkeys(FACTS.nodes, NodeFacts(error=error)))
    checks = judge_agents_of(facts, replace(WEB, endpoint=endpoint))
    assert [check.text for check in checks] == [f"{node}: {error}" for node in nodes]


@pytest.mark.parametrize(
    ("tasks", "is_note"),
    [
        ([TASK], True),
        ([], False),
        ([TASK, model.Task(service_id="web", status=model.TaskStatus(err="no image"))], False),
    ],
)
def test_an_ordinary_update_is_no_warning(tasks, is_note):
    updating = replace(WEB, update_status=model.UpdateStatus(state=model.UpdateState.UPDATING))
    (check,) = judge_services(replace(FACTS, services={"web": updating}, tasks=tasks))
    assert "of 2 tasks running while it is being updated" in check.text
    assert check.is_note == is_note
    (check,) = judge_services(replace(FACTS, services={"web": WEB}, tasks=tasks))
    assert not check.is_note


def test_an_update_does_not_excuse_a_node_that_is_down():
    updating = replace(WEB, update_status=model.UpdateStatus(state=model.UpdateState.UPDATING))
    down = model.Node(id="w2", status=model.NodeStatus(state=model.NodeState.DOWN))
    tasks = [TASK, replace(TASK, node_id="w2")]
    nodes = {**FACTS.nodes, "w2": down}
    (check,) = judge_services(replace(FACTS, services={"web": updating}, tasks=tasks, nodes=nodes))
    assert not check.is_note


def test_a_finding_of_this_host_and_others_is_one_line():
    own = note("clock", "not synchronised: bad", "install")
    same = HostCheck(name="clock", status="warning", text=own.text, fix="install", is_note=True)
    findings = {"w3": replace(same, fix="use dnf"), "w1": same, "w2": same}
    others = judge_other_hosts(
        Answer(node_id=name, node=name, facts=Facts(host_checks=(finding,)))
        for name, finding in findings.items()
    )
    assert [check.text for check in merge_repeated([own], others)] == [
        "not synchronised: bad; likewise on w1, w2",
        "on w3: not synchronised: bad",
    ]
