"""Which container's files a task starts with, and on which node."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, end, running, status, tasks
from support.managers.scheduling.simulated_swarm import running_world
from support.managers.scheduling.stops import StopChecker, request

from manager.cluster.nodes import remove_node
from manager.scheduler.kept_files import files_for_successor
from manager.scheduler.lifecycle import restart_service, start_service, stop_service
from manager.scheduler.report import report_rollout
from swarm.api.docker.swarmkit.specs_pb2 import ContainerSpec
from swarm.model import (
    ContainerStatus,
    NodeAvailability,
    SlotState,
    Task,
    TaskReason,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from swarm.reports.rollout import WaitCause
from swarm.util.durations import SECOND

STOP_AND_START = stop_service, start_service


@pytest.fixture
def world():
    with running_world(checker=StopChecker, history=1) as made:
        yield made


def do(world, *changes):
    for change in changes:
        request(world, change)
        world.run(60)


def sources(world):
    return sorted((task.slot, task.node_id, task.slot_state.files_from) for task in running(world))


def own(world):
    return sorted((task.slot, task.node_id, task.id) for task in running(world))


@pytest.mark.parametrize("changes", [STOP_AND_START, (restart_service,)])
@pytest.mark.parametrize("start_first", [False, True])
@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_each_replica_gets_its_own_files_whatever_the_history_limit(
    world, mode, start_first, changes
):
    deploy(world, world.spec("web", mode, replicas=4, start_first=start_first))
    for _ in range(3):
        before = own(world)
        do(world, *changes)
        assert sources(world) == before
        assert len(tasks(world)) == 2 * len(before)


@pytest.mark.parametrize("event", ["crash", "update", "update while stopped"])
def test_other_replacements_get_no_files(world, event):
    deploy(world, world.spec("web"))
    do(world, *STOP_AND_START)
    if event == "crash":
        end(world, running(world)[0])
    elif event == "update":
        deploy(world, world.spec("web"))
    else:
        do(world, stop_service)
        deploy(world, world.spec("web"))
        do(world, start_service)
    world.run(60)
    assert [task.slot_state.files_from for task in running(world)] == [""]
    assert len(tasks(world)) == 1


@pytest.mark.parametrize("behaviour", ["rejected", "fails to start", "never healthy", "aborts"])
def test_files_outlast_failed_attempts(world, behaviour):
    deploy(world, world.spec("web"))
    before = own(world)
    do(world, stop_service)
    good = world.revisions[0]
    world.revisions[0] = replace(good, behaviour=behaviour)
    do(world, start_service)
    assert {task.slot_state.files_from for task in tasks(world) if task.slot_state} == {
        before[0][2]
    }
    world.revisions[0] = good
    world.run(120)
    assert sources(world) == before


def test_a_start_waits_for_the_node_with_the_files(world):
    deploy(world, world.spec("web"))
    before = own(world)
    node_id = before[0][1]
    do(world, stop_service)
    world.cut_off(node_id)
    world.run(60)
    do(world, start_service, *STOP_AND_START)
    view = world.store.view
    wait = report_rollout(view, view.services.require("web"), world.now()).wait
    assert (running(world), wait.cause, wait.node_id) == ([], WaitCause.HOME, node_id)
    assert f"'swarm node update --availability drain {node_id}'" in wait.text
    world.reconnect(node_id)
    world.run(60)
    assert sources(world) == before


@pytest.mark.parametrize("way", ["drain", "remove", "exclude", "docker", "lost while running"])
def test_a_start_does_not_wait_for_a_node_that_is_given_up(world, way):
    for name in "n1", "n2", "n3":
        world.set_label(name, "yes")
    deploy(world, world.spec("web", constraints=["node.labels.ok==yes"]))
    node_id = running(world)[0].node_id
    if way == "docker":
        world.run_docker(node_id)
    if way == "lost while running":
        world.cut_off(node_id)
    request(world, stop_service)
    world.run(5)
    world.cut_off(node_id)
    world.run(60)
    do(world, start_service)
    if way == "drain":
        world.set_availability(node_id, NodeAvailability.DRAIN)
    elif way == "remove":
        world.write(lambda tx: remove_node(tx, node_id, managers={}, force=True))
    elif way == "exclude":
        world.set_label(node_id, "no")
    world.run(60)
    assert any(task.node_id != node_id for task in running(world))


def test_a_restart_that_starts_first_moves_if_two_tasks_do_not_fit(world):
    deploy(world, world.spec("web", host_port=80, start_first=True))
    (old,) = running(world)
    do(world, restart_service)
    assert status(world) == "completed"
    assert running(world)[0].id != old.id


@pytest.mark.parametrize(
    ("exit_code", "seconds", "expected"), [(1, 1, "first"), (137, 1, ""), (1, 60, "")]
)
def test_a_task_that_gives_up_at_once_has_failed_to_start(exit_code, seconds, expected):
    failed = TaskStatus(
        state=TaskState.FAILED,
        reason=TaskReason.RUN_FAILED,
        healthy_at=SECOND,
        timestamp=(1 + seconds) * SECOND,
        container=ContainerStatus(container_id="c", exit_code=exit_code),
    )
    state = SlotState(files_from="first")
    assert files_for_successor(Task(status=failed), state, is_requested=False) == expected


@pytest.mark.parametrize("container", [None, ContainerSpec(read_only=True).SerializeToString()])
def test_a_task_without_a_writable_container_has_no_files(container):
    spec = TaskSpec(container=container)
    task = Task(id="t", spec=spec, status=TaskStatus(state=TaskState.RUNNING))
    assert not files_for_successor(task, SlotState(), is_requested=True)
