"""From the managers' objects and the nodes' answers to what the page shows."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import (
    Annotations,
    ContainerStatus,
    JobStatus,
    ManagerStatus,
    Meta,
    Network,
    NetworkAttachment,
    NetworkAttachmentSpec,
    NetworkSpec,
    Node,
    NodeDescription,
    NodeRole,
    NodeState,
    NodeStatus,
    Reachability,
    ReplicatedService,
    Service,
    ServiceSpec,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
    UpdateState,
    UpdateStatus,
    Version,
)
from swarm.scheduler import ClusterState, WatchChange, WatchUpdate
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.ui.findings import describe_findings
from swarmctl.ui.history import History
from swarmctl.ui.logs import LINES, MAX_LINE, last_lines
from swarmctl.ui.problems import find_problems, with_cause
from swarmctl.ui.service_details import MAX_TASKS
from swarmctl.ui.source import Source
from swarmctl.ui.state import NodeReport, PeerReport, describe

BLUE = Network(id="blue", spec=NetworkSpec(annotations=Annotations(name="blue")))
GREEN = Network(id="green", spec=NetworkSpec(annotations=Annotations(name="green")))
INGRESS = Network(id="in", spec=NetworkSpec(annotations=Annotations(name="ingress"), ingress=True))


def _node(name: str, number: int, **status: Any) -> Node:
    return Node(
        id=name,
        description=NodeDescription(hostname=name),
        status=NodeStatus(state=NodeState.READY, addr=f"192.0.2.{number}"),
        role=NodeRole.MANAGER if status else NodeRole.WORKER,
        manager_status=ManagerStatus(**status) if status else None,
    )


M1, W1, W2 = (
    _node("m1", 1, leader=True, reachability=Reachability.REACHABLE),
    _node("w1", 2),
    _node("w2", 3),
)
WEB = Service(
    id="web",
    spec=ServiceSpec(annotations=Annotations(name="web"), replicated=ReplicatedService(replicas=2)),
)


def _attached(network: Network, address: str) -> NetworkAttachment:
    return NetworkAttachment(network=network, addresses=(address,))


def _task(
    task_id: str, node: Node, slot: int, state: TaskState = TaskState.RUNNING, **more: Any
) -> Task:
    return Task(
        id=task_id,
        service_id="web",
        service_annotations=Annotations(name="web"),
        slot=slot,
        node_id=node.id,
        desired_state=TaskState.RUNNING,
        status=TaskStatus(state=state),
        networks=(_attached(INGRESS, "10.0.0.4/24"), _attached(BLUE, f"10.0.1.{slot}/24")),
        **more,
    )


def _connected(task_id: str, container: str, network: Network, address: str) -> Task:
    return Task(
        id=task_id,
        spec=TaskSpec(attachment=NetworkAttachmentSpec(container_id=container)),
        node_id="w1",
        desired_state=TaskState.RUNNING,
        status=TaskStatus(state=TaskState.RUNNING),
        networks=(_attached(network, address),),
    )


def _cluster(*items: Any) -> ClusterState:
    cluster = ClusterState()
    everything = (BLUE, GREEN, INGRESS, WEB, *items)
    cluster.apply(
        WatchUpdate(
            version=1, reset=True, changes=tuple(WatchChange(item=each) for each in everything)
        )
    )
    return cluster


def _state(*items: Any, nodes: Any = (M1, W1, W2), reports: Any = None, **more: Any) -> Any:
    cluster = _cluster(*items)
    facts = ClusterFacts(
        nodes={node.id: node for node in nodes},
        services=cluster.services,
        tasks=cluster.tasks.values(),
        now=3600 * 10**9,
        **more,
    )
    state = describe(cluster, facts, reports or {}) | {"findings": describe_findings(facts)}
    return state | {"problems": find_problems(state, 0)}


def _reports(**silent: bool) -> dict[str, NodeReport]:
    """Every node knows both others; keys such as ``w1_w2`` name who does not hear whom."""
    nodes = {"m1": "192.0.2.1", "w1": "192.0.2.2", "w2": "192.0.2.3"}
    return {
        one: NodeReport(
            peers=tuple(
                PeerReport(address=address, silent=silent.get(f"{one}_{other}", False), rate=100)
                for other, address in nodes.items()
                if other != one
            )
        )
        for one in nodes
    }


def test_a_container_on_two_networks_is_one_container() -> None:
    reports = {"w1": NodeReport(containers={"c" * 64: "db"})}
    state = _state(
        _connected("t1", "c" * 64, BLUE, "10.0.1.9/24"),
        _connected("t2", "c" * 64, GREEN, "10.0.2.9/24"),
        reports=reports,
    )
    assert state["containers"] == {
        "c" * 64: {
            "name": "db",
            "host": "w1",
            "state": "running",
            "addresses": {"blue": "10.0.1.9", "green": "10.0.2.9"},
        }
    }


def test_services_count_their_running_tasks_and_have_no_ingress_addresses() -> None:
    failed = _task("t0", W1, 2, TaskState.FAILED)
    failed = replace(
        failed,
        desired_state=TaskState.SHUTDOWN,
        status=replace(failed.status, err="exit code 1", timestamp=5),
    )
    state = _state(_task("t1", W1, 1), failed)
    assert (state["services"]["web"]["running"], state["services"]["web"]["wanted"]) == (1, 2)
    assert state["containers"]["t1"]["addresses"] == {"blue": "10.0.1.1"}
    assert "in" not in state["networks"]
    (problem,) = state["problems"]
    assert (problem["severity"], problem["title"]) == ("warn", "web has 1 of 2 tasks running")
    assert "exit code 1" in problem["effect"]


def test_a_path_that_fails_in_one_direction_is_cut() -> None:
    tasks = _task("t1", W1, 1), _task("t2", W2, 2)
    state = _state(*tasks, reports=_reports(w2_w1=True))
    assert {key: each["state"] for key, each in state["paths"].items()} == {
        "m1 w1": "open",
        "m1 w2": "open",
        "w1 w2": "cut",
    }
    (problem,) = state["problems"]
    assert problem["title"] == "w1 and w2 cannot reach each other"
    assert problem["trace"] == ["t1", "t2"]
    assert problem["command"] == "swarm trace web.1.t1 web.2.t2"


def test_a_cut_encrypted_path_is_traced_on_an_encrypted_network() -> None:
    peer = PeerReport(address="192.0.2.2", encryption="esp", encrypted_silent=True)
    reports = _reports() | {"w2": NodeReport(peers=(peer,))}
    state = _state(_task("t1", W1, 1), _task("t2", W2, 2), reports=reports)
    (problem,) = state["problems"]
    assert problem["title"] == "Encrypted networks are cut between w1 and w2"
    assert "ESP (IP protocol 50)" in problem["cause"]
    assert "trace" not in problem
    state["networks"]["blue"]["encrypted"] = True
    assert find_problems(state, 0)[0]["trace"] == ["t1", "t2"]


def test_a_host_that_reaches_no_other_one_is_one_problem() -> None:
    tasks = _task("t1", W1, 1), _task("t2", W2, 2)
    state = _state(*tasks, reports=_reports(w2_w1=True, w2_m1=True))
    (problem,) = state["problems"]
    assert problem["title"] == "w2 cannot reach any other host"
    assert problem["trace"] == ["t2", "t1"]


def test_the_failed_hop_of_a_trace_is_the_cause() -> None:
    problem = {
        "id": "p",
        "cause": "a firewall is likely",
        "fix": "trace it",
        "command": "swarm trace",
    }
    assert with_cause(problem, {}) == problem
    found = with_cause(problem, {"text": "on w1, rule 7 drops packets", "fix": "remove it"})
    assert found == {"id": "p", "cause": "On w1, rule 7 drops packets", "fix": "Remove it"}


def test_docker_engines_are_not_suspected_because_they_answer_no_probes() -> None:
    reports = _reports(m1_w2=True, w1_w2=True) | {"w2": NodeReport(error="it runs a Docker engine")}
    state = _state(_task("t1", W1, 1), _task("t2", W2, 2), reports=reports)
    assert all(each["state"] == "open" for each in state["paths"].values())
    assert state["hosts"]["w2"]["note"] == "it runs a Docker engine"


def test_a_lost_host_explains_its_lost_paths() -> None:
    lost = replace(W2, status=replace(W2.status, state=NodeState.DOWN))
    state = _state(
        _task("t1", W1, 1), _task("t2", W1, 2), nodes=(M1, W1, lost), reports=_reports(w1_w2=True)
    )
    assert [each["title"] for each in state["problems"]] == ["w2 is down"]


def test_the_history_tells_what_changed_and_since_when() -> None:
    history = History()
    tasks = _task("t1", W1, 1), _task("t2", W2, 2)
    first, second, third = (
        _state(*tasks, reports=_reports()),
        _state(*tasks, reports=_reports(w1_w2=True)),
        _state(*tasks, reports=_reports()),
    )
    for now, state in ((1000.0, first), (1010.0, second), (1070.0, third)):
        history.add(state, now)
    assert first["events"] == []
    assert second["problems"][0]["since"] == 1010
    assert [(each["time"], each["kind"]) for each in third["events"]] == [
        (1070, "good"),
        (1010, "bad"),
    ]
    assert third["traffic"] == [600, 600]


def test_problems_that_exist_at_the_start_have_no_beginning() -> None:
    state = _state(reports=_reports(w1_w2=True))
    History().add(state, 1000.0)
    assert all("since" not in each for each in state["problems"])


def test_a_trace_between_containers_uses_a_network_that_they_share() -> None:
    source = Source(Path("unused"))
    addresses = {
        "a": {"blue": "10.0.1.1", "green": "10.0.2.1"},
        "b": {"green": "10.0.2.2", "red": "1"},
    }
    source._state = {"containers": {key: {"addresses": each} for key, each in addresses.items()}}
    assert source._reference("a", "b") == "10.0.2.1"
    assert source._reference("b", "a") == "10.0.2.2"
    assert source._reference("a", "a service") == "10.0.1.1"


def test_a_container_of_docker_run_has_its_name_although_its_attachments_have_placeholders() -> (
    None
):
    reported = TaskStatus(state=TaskState.RUNNING, container=ContainerStatus(container_id="c" * 64))
    tasks = (
        _connected("t1", "a" * 64, BLUE, "10.0.1.9/24"),
        _connected("t2", "b" * 64, GREEN, "10.0.2.9/24"),
    )
    state = _state(
        *(replace(task, status=reported) for task in tasks),
        reports={"w1": NodeReport(containers={"c" * 64: "db"})},
    )
    assert [(each["name"], len(each["addresses"])) for each in state["containers"].values()] == [
        ("db", 2)
    ]


def test_an_error_stays_while_a_task_restarts_and_goes_with_a_new_spec() -> None:
    status = TaskStatus(state=TaskState.FAILED, err="exit code 1", timestamp=5 * 10**9)
    failed = replace(_task("t0", W1, 1), desired_state=TaskState.SHUTDOWN, status=status)
    running = _task("t1", W1, 1), _task("t2", W1, 2)
    assert _state(failed, *running)["services"]["web"]["failed"] == {
        "task": "t0",
        "host": "w1",
        "time": 5,
    }
    assert (
        "error"
        not in _state(replace(failed, spec=TaskSpec(force_update=1)), *running)["services"]["web"]
    )


def test_a_completed_job_is_no_problem() -> None:
    job = replace(
        WEB, spec=replace(WEB.spec, replicated=None, global_job=b""), job_status=JobStatus()
    )
    state = _state(job, _task("t1", W1, 0, TaskState.COMPLETE))
    assert (state["problems"], state["containers"]) == ([], {})


def test_tasks_of_a_global_service_are_traced_by_their_full_names() -> None:
    state = _state(_task("t1", W1, 0), _task("t2", W2, 0), reports=_reports(w2_w1=True))
    assert state["containers"]["t1"]["name"] == "web"
    assert state["problems"][0]["command"] == "swarm trace web.w1.t1 web.w2.t2"


def test_a_disconnected_host_says_why() -> None:
    lost = replace(
        W2, status=replace(W2.status, state=NodeState.DISCONNECTED, message="its address is gone")
    )
    problem = _state(nodes=(M1, lost))["problems"][0]
    assert (problem["title"], problem["effect"]) == ("w2 gets no tasks", "Its address is gone.")
    assert "command" not in problem


LOST = replace(W2, status=NodeStatus(state=NodeState.DOWN))


def test_a_lost_host_tells_which_tasks_were_replaced() -> None:
    old = [replace(_task(f"old{n}", W2, n), desired_state=TaskState.SHUTDOWN) for n in (1, 2)]
    state = _state(*old, _task("new", W1, 1), nodes=(M1, W1, LOST))
    problem = state["problems"][0]
    assert "Not replaced: web.2. Running elsewhere: web.1." in problem["effect"]
    assert problem["command"] == "swarm node rm w2"
    assert state["services"]["web"]["tasks"]["old1"]["state"] == "unknown"


def test_no_command_pins_a_slot_that_has_left_its_data_behind() -> None:
    mount = specs_pb2.Mount(type=specs_pb2.MOUNT_TYPE_BIND, source="/srv/db", target="/data")
    task = TaskSpec(container=specs_pb2.ContainerSpec(mounts=[mount]).SerializeToString())
    items = replace(WEB, spec=replace(WEB.spec, task=task)), _task("a", W1, 1), _task("b", W1, 2)
    assert _state(*items)["problems"][0]["command"] == "swarm service update --sticky web"
    old = replace(_task("old", W2, 1), desired_state=TaskState.SHUTDOWN)
    host, data = _state(*items, old, nodes=(M1, W1, LOST))["problems"]
    assert "without the data on this node: web.1" in host["effect"]
    assert "its data may be on w2" in data["effect"]
    assert "command" not in data


def test_a_silent_host_that_goes_down_has_not_recovered() -> None:
    history = History()
    history.add(_state(errors={"w2": "its agent does not answer"}), 1)
    history.add(state := _state(nodes=(M1, W1, LOST)), 2)
    assert [event["text"] for event in state["events"]] == ["w2 is down"]


@pytest.mark.parametrize("hostname", ["self", "a; reboot", "-f", "it's"])
def test_a_command_has_no_odd_host_name(hostname: str) -> None:
    odd = replace(LOST, description=NodeDescription(hostname=hostname))
    (finding, *_) = describe_findings(ClusterFacts(nodes={hostname: odd}, now=0))
    assert finding["command"] == "swarm node rm w2"


def test_a_node_that_looks_for_the_new_leader_is_not_to_be_removed() -> None:
    searching = replace(W2, status=NodeStatus(state=NodeState.UNKNOWN))
    assert "node rm" not in str(_state(nodes=(M1, searching))["problems"])


@pytest.mark.parametrize(
    ("status", "states", "titles"),
    [
        ({"last_result": "completed"}, (), []),
        ({"last_result": "no task was run"}, (), ["Job web has failed"]),
        ({"running": True}, ("FAILED", "RUNNING"), ["Job web has failed"]),
        ({"running": True}, ("FAILED", "COMPLETE"), []),
        ({"running": True, "job_iteration": Version(index=1)}, ("FAILED",), []),
        ({"next_execution": None}, ("REJECTED",), ["Job web has failed"]),
        ({"running": True, "next_execution": 1}, ("RUNNING",), ["Job web is overdue"]),
        ({"next_execution": 3500 * 10**9}, (), []),
        ({"next_execution": None, "paused": True}, (), []),
    ],
)
def test_which_jobs_are_a_problem(status: Any, states: Any, titles: list[str]) -> None:
    spec = replace(WEB.spec, replicated=None, global_job=b"")
    job = replace(WEB, spec=spec, job_status=JobStatus(**{"next_execution": 10**18} | status))
    tasks = (_task(state, W1, 0, TaskState[state], job_iteration=Version()) for state in states)
    assert [problem["title"] for problem in _state(job, *tasks)["problems"]] == titles


def test_the_task_history_has_the_latest_tasks() -> None:
    tasks = (_task(f"t{n}", W1, 1, meta=Meta(created_at=n)) for n in range(MAX_TASKS + 2))
    service = _state(*tasks)["services"]["web"]
    assert (next(iter(service["tasks"])), service["olderTasks"]) == ("t2", 2)


def test_log_lines_are_few_short_and_plain() -> None:
    lines = last_lines([b"old\n" * 50, b"\x1b[31mred\x1b[0m \xff\r\n", b"x" * 9999])
    assert (len(lines), lines[-2], len(lines[-1])) == (LINES, "red \ufffd", MAX_LINE)


def test_a_failing_update_leads_with_its_cause_and_shows_the_failing_task() -> None:
    paused = UpdateStatus(state=UpdateState.PAUSED, message="a task has failed")
    failed = replace(
        _task("old", W1, 1),
        desired_state=TaskState.SHUTDOWN,
        status=TaskStatus(state=TaskState.FAILED, err="exit 1"),
    )
    state = _state(
        replace(WEB, update_status=paused, previous_spec=WEB.spec),
        failed,
        _task("retry", W1, 1, TaskState.STARTING),
        _task("first", W2, 2, TaskState.STARTING),
    )
    assert state["problems"][0]["title"] == "The update of web is paused"
    assert state["problems"][0]["command"] == "swarm service rollback web"
    states = {key: each["state"] for key, each in state["containers"].items()}
    assert states == {"retry": "failing", "first": "starting"}


def test_a_container_leaves_under_its_name() -> None:
    task = _connected("t1", "c" * 64, BLUE, "10.0.1.9/24")
    named = _state(task, reports={"w1": NodeReport(containers={"c" * 64: "db"})})
    history = History()
    for state in (named, _state(task), _state()):
        history.add(state, 1)
    assert [event["text"] for event in state["events"]] == ["db left w1"]
