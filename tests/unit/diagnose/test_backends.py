"""``swarm doctor`` names the backends and DNS names that are not running tasks."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarm.model import (
    Annotations,
    Network,
    NetworkAttachment,
    Node,
    NodeState,
    NodeStatus,
    Task,
    TaskState,
    TaskStatus,
)
from swarm.reports.facts import MAX_ANNOUNCEMENTS, AnnouncementFacts, Facts, NodeFacts
from swarm.reports.stalls import Stall
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.health import backend_tables
from swarmctl.diagnose.health.backend_tables import PAUSES, check_backends
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.nodes import TIMEOUT, Answer

ADDRESSES = {"m1": "192.0.2.1", "w1": "192.0.2.2"}
REMOTE = AnnouncementFacts(
    network_id="net",
    name="web.1.t1",
    service="web",
    address="10.0.1.5",
    is_backend=True,
    vtep=ADDRESSES["w1"],
)
LOCAL = replace(REMOTE, is_local=True, vtep="")
BOTH = {"m1": [REMOTE], "w1": [LOCAL]}


def task(state: TaskState) -> Task:
    return Task(
        id="t1",
        slot=1,
        node_id="w1",
        service_annotations=Annotations(name="web"),
        status=TaskStatus(state=state),
        networks=(NetworkAttachment(network=Network(id="net"), addresses=("10.0.1.5/24",)),),
    )


class Cluster:
    """Two nodes, whose tables are those of the next of ``looks`` after each pause."""

    limit = ""
    local = "m1"

    def __init__(self, state, *looks, w1=NodeState.READY, docker=(), delays=(0,)):
        self.delays, self.timeouts = delays, []  # of w1
        self.looks, self.pauses, self.questions = looks, 0, {}
        self.is_docker_engine = docker.__contains__
        states = {"m1": NodeState.READY, "w1": w1}
        self.all = [Node(id=name, status=NodeStatus(state=states[name])) for name in states]
        self.facts = ClusterFacts(
            nodes={node.id: node for node in self.all},
            answers={name: NodeFacts(data_path_addr=ip) for name, ip in ADDRESSES.items()},
            tasks=[] if state is None else [task(state)],
            now=0,
        )

    def name(self, node_id):
        return node_id

    def ask(self, question, *node_ids, timeout):
        tables = self.looks[min(self.pauses, len(self.looks) - 1)]
        for name in node_ids:
            self.questions[name] = question.announcements
            facts = Facts(announcements=tuple(tables.get(name, ())))
            error = "" if name in tables else "it cannot be queried"
            if name == "w1":
                self.timeouts.append(timeout)
                if self.delays[min(self.pauses, len(self.delays) - 1)] > timeout:
                    facts, error = Facts(), "silent"
            yield Answer(node_id=name, node=name, facts=facts, error=error)

    def pause(self, _):
        self.pauses += 1

    def check(self):
        client = SimpleNamespace(tasks=lambda: self.facts.tasks)
        return list(check_backends(client, self, self.facts, self.pause))


@pytest.mark.parametrize(
    ("state", "tables", "reason"),
    [
        (TaskState.FAILED, BOTH, "its task is in the state failed"),
        (TaskState.SHUTDOWN, {"m1": [REMOTE], "w1": []}, "its task is in the state shutdown"),
        (None, {"m1": [REMOTE], "w1": []}, "it has no task"),
        (None, {"m1": [REMOTE]}, "it has no task"),  # w1 cannot be queried
        (TaskState.FAILED, {"m1": [replace(REMOTE, vtep="")]}, "its task is in the state failed"),
        (
            TaskState.RUNNING,
            {"m1": [REMOTE], "w1": [replace(LOCAL, has_ended=True)]},
            "its container has no process",
        ),
    ],
)
def test_a_wrong_backend_and_its_node_are_named(state, tables, reason):
    (check,) = Cluster(state, tables).check()
    fix = "run on w1: systemctl restart swarm; if the entries remain, restart the daemon of m1"
    if state is TaskState.RUNNING:
        fix = (
            "the engine of w1 may be busy with that container, because of a blocked log driver or"
            " a slow unmount; if this lasts for over a minute, run on w1: systemctl restart swarm"
        )
    assert (check.status, check.text, check.fix) == (
        Status.FAILED,
        f"w1 announces what does not run: web.1.t1 (10.0.1.5) is a backend of web, but {reason}",
        fix,
    )


def test_a_wrong_name_is_a_warning_and_docker_nodes_get_their_own_remedy():
    tables = {"m1": [replace(REMOTE, is_backend=False)]}
    (check,) = Cluster(TaskState.FAILED, tables, docker=("w1",)).check()
    assert check.status is Status.WARNING
    assert "web.1.t1 (10.0.1.5) is still in DNS" in check.text
    assert check.fix.startswith("run on w1: systemctl restart docker")


@pytest.mark.parametrize(
    ("state", "tables"),
    [
        pytest.param(TaskState.RUNNING, BOTH, id="running"),
        pytest.param(TaskState.STARTING, {"w1": [replace(LOCAL, has_ended=True)]}, id="starting"),
        pytest.param(TaskState.RUNNING, {"m1": [replace(REMOTE, name="renamed")]}, id="renamed"),
        pytest.param(None, BOTH, id="unknown to restored managers"),
        pytest.param(None, {"m1": [replace(REMOTE, is_backend=False)]}, id="draining on Docker"),
    ],
)
def test_what_runs_raises_no_alarm_and_needs_one_look(state, tables):
    cluster = Cluster(state, tables)
    answers = {name: cluster.facts.answers[name] for name in tables}
    cluster.facts = replace(cluster.facts, answers=answers)
    assert [check.status for check in cluster.check()] == [Status.OK]
    assert cluster.pauses == 0


@pytest.mark.parametrize("state", [TaskState.RUNNING, TaskState.ORPHANED])
def test_the_tasks_of_a_node_that_is_down_neither_pass_nor_fail(state):
    (check,) = Cluster(state, {"m1": [replace(REMOTE, vtep="")]}, w1=NodeState.DOWN).check()
    assert check.status is Status.UNKNOWN
    assert check.text.endswith("their nodes are not ready: w1")


@pytest.mark.parametrize("w1", [NodeState.DISCONNECTED, NodeState.DOWN])
def test_an_ended_task_that_its_node_cannot_withdraw_is_named(w1):
    (check,) = Cluster(TaskState.FAILED, {"m1": [REMOTE]}, w1=w1).check()
    assert check.status is Status.FAILED
    assert "web.1.t1 (10.0.1.5) is a backend of web" in check.text
    assert check.fix == "make w1 ready again, or run the service on another node"


@pytest.mark.parametrize(
    ("w1", "status"), [(NodeState.DISCONNECTED, Status.FAILED), (NodeState.DOWN, Status.UNKNOWN)]
)
def test_a_deleted_task_has_ended_unless_its_node_is_down(w1, status):
    assert [check.status for check in Cluster(None, {"m1": [REMOTE]}, w1=w1).check()] == [status]


def test_only_an_entry_that_is_wrong_in_every_look_counts():
    other = {"m1": [replace(REMOTE, name="web.2.t2")], "w1": []}
    cluster = Cluster(TaskState.FAILED, *len(PAUSES) * [BOTH], other)
    assert [check.status for check in cluster.check()] == [Status.OK]


@pytest.mark.parametrize(
    ("delays", "status", "text"),
    [
        ((8,), Status.FAILED, "its container has no process"),
        ((0, 8), Status.FAILED, "its container has no process"),
        ((99,), Status.UNKNOWN, "the backends of w1 were not checked: silent"),
        ((0, 99), Status.UNKNOWN, "the backends of w1 were not checked: silent"),
    ],
)
def test_a_fault_that_only_a_slow_node_knows_does_not_pass(delays, status, text):
    tables = {"m1": [REMOTE], "w1": [replace(LOCAL, has_ended=True)]}
    (check,) = Cluster(TaskState.RUNNING, tables, delays=delays).check()
    assert check.status is status
    assert check.text.endswith(text)


@pytest.mark.parametrize(("stalls", "long_waits"), [({}, 1), ({"w1": (Stall(),)}, 0)])
def test_a_silent_node_costs_at_most_one_long_wait(stalls, long_waits):
    cluster = Cluster(TaskState.FAILED, BOTH, delays=(99,))
    cluster.facts = replace(cluster.facts, stalls=stalls)
    assert [check.status for check in cluster.check()] == [Status.FAILED]
    assert cluster.timeouts.count(TIMEOUT) == long_waits


def test_a_finding_stays_short():
    table = [replace(REMOTE, name=f"web.{slot}.t") for slot in range(1, 21)]
    (check,) = Cluster(None, {"m1": 2 * table}).check()
    assert check.text.endswith(
        "web.3.t (10.0.1.5) is a backend of web, but it has no task; and 17 more"
    )


def test_limits_of_large_clusters(monkeypatch):
    monkeypatch.setattr(backend_tables, "MAX_COMPARED", 0)
    cluster = Cluster(TaskState.RUNNING, {"m1": MAX_ANNOUNCEMENTS * [REMOTE], "w1": [LOCAL]})
    assert [check.status for check in cluster.check()] == [Status.UNKNOWN]
    assert (cluster.questions["m1"].remote, cluster.questions["w1"].remote) == (True, False)
