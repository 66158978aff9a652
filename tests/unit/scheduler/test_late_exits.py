"""A late exit code has the effect of a prompt one, unless the replacement has already started."""

import pytest
from support.managers.scheduling.queries import deploy, end, running, status, tasks
from support.managers.scheduling.services import labelled
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.services import roll_back_service
from swarm.contract import STICKY_LABEL
from swarm.model import NodeAvailability, TaskState

COMPLETE, FAILED = TaskState.COMPLETE, TaskState.FAILED
ONLY_N3 = ["Node.ID!=n1", "node.ip!=192.0.2.2"]


def make(world, kind="constrained", **settings):
    spec = world.spec("web", "global" if kind == "global" else "replicated", 1, ONLY_N3, **settings)
    return labelled(spec, {STICKY_LABEL: "true"}) if kind == "sticky" else spec


def end_unseen(world, state, *, fault="node", report_delay=0):
    """End the task while its node is away for a minute."""
    (task,) = running(world)
    (world.cut_off if fault == "node" else world.hang_engine)("n3")
    end(world, task, state)
    world.run(60)
    if report_delay:
        world.announce_return("n3")
        world.run(report_delay)
    world.reconnect("n3")
    world.run(60)
    return task


@pytest.mark.parametrize("report_delay", [0, 3])
@pytest.mark.parametrize("fault", ["node", "engine"])
@pytest.mark.parametrize("start_first", [False, True])
@pytest.mark.parametrize("kind", ["constrained", "sticky", "global"])
def test_a_task_that_has_succeeded_does_not_run_again(
    world, kind, start_first, fault, report_delay
):
    deploy(world, make(world, kind, condition="on_failure", start_first=start_first))
    task = end_unseen(world, COMPLETE, fault=fault, report_delay=report_delay)
    assert world.agents.started == {task.id}
    assert [it.status.state for it in tasks(world)] == [COMPLETE]


@pytest.mark.parametrize("fault", ["node", "engine"])
@pytest.mark.parametrize("kind", ["constrained", "global"])
def test_a_late_failure_uses_an_attempt(world, kind, fault):
    deploy(world, make(world, kind, attempts=1))
    end_unseen(world, FAILED, fault=fault)
    end_unseen(world, FAILED, fault=fault)
    assert (len(world.agents.started), running(world)) == (2, [])


def test_a_late_success_is_restarted_if_the_policy_says_so(world):
    deploy(world, make(world))
    end_unseen(world, COMPLETE)
    assert len(running(world)) == 1


def test_a_task_that_was_stopped_with_its_host_is_replaced(world):
    deploy(world, make(world, condition="on_failure"))
    end_unseen(world, TaskState.SHUTDOWN)
    assert len(running(world)) == 1


def test_an_exit_code_from_a_docker_node_is_not_trusted_after_an_outage(world):
    """Docker reports a task that was stopped with its host as if it had exited by itself."""
    world.run_docker("n3")
    deploy(world, make(world, condition="on_failure"))
    end_unseen(world, COMPLETE)
    assert len(running(world)) == 1


def test_a_replacement_that_has_started_goes_on(world):
    deploy(world, world.spec("web", condition="on_failure"))
    (task,) = running(world)
    world.cut_off(task.node_id)
    end(world, task, COMPLETE)
    world.run(30)
    (replacement,) = [it for it in running(world) if it.id != task.id]
    world.reconnect(task.node_id)
    world.run(30)
    assert running(world) == [replacement]


@pytest.mark.parametrize("mode", ["replicated", "job"])
def test_a_success_counts_although_a_drain_has_told_the_task_to_stop(world, mode):
    deploy(world, world.spec("web", mode, condition="on_failure", behaviour="hangs"))
    (task,) = running(world)
    world.agents.cut_off.add(task.node_id)
    end(world, task, COMPLETE)
    world.set_availability(task.node_id, NodeAvailability.DRAIN)
    world.run(3)
    world.reconnect(task.node_id)
    world.run(10)
    world.change_leader()
    world.run(10)
    assert world.agents.started == {task.id}


@pytest.mark.parametrize("mode", ["replicated", "job"])
def test_a_short_history_keeps_a_success_until_the_scheduler_has_seen_it(mode):
    with running_world(history=1) as world:
        deploy(world, world.spec("web", mode, condition="on_failure", behaviour="hangs"))
        (task,) = running(world)
        world.agents.cut_off.add(task.node_id)
        end(world, task, COMPLETE)
        world.set_availability(task.node_id, NodeAvailability.DRAIN)
        world.run(3)
        world.reconnect(task.node_id)
        world.run(10)
        assert world.agents.started == {task.id}


@pytest.mark.parametrize(
    ("condition", "state", "waiting"),
    [("on_failure", COMPLETE, 2), ("on_failure", FAILED, 1), ("any", COMPLETE, 1)],
)
def test_a_success_exceeds_the_history_only_until_its_replacement_runs(condition, state, waiting):
    with running_world(history=1) as world:
        world.run_docker("n3")  # Its late exit code does not cancel the replacement.
        deploy(world, make(world, condition=condition))
        (task,) = running(world)
        world.cut_off("n3")
        end(world, task, state)
        world.run(10)
        world.set_availability("n3", NodeAvailability.PAUSE)
        world.reconnect("n3")
        world.run(60)
        assert len(tasks(world)) == waiting
        world.set_availability("n3", NodeAvailability.ACTIVE)
        world.run(60)
        assert [it.status.state for it in tasks(world)] == [TaskState.RUNNING]


def test_an_update_runs_although_the_old_task_has_succeeded(world):
    deploy(world, make(world, condition="on_failure"))
    (task,) = running(world)
    world.cut_off("n3")
    end(world, task, COMPLETE)
    world.run(10)
    deploy(world, make(world, condition="on_failure"))
    world.reconnect("n3")
    world.run(60)
    assert (status(world), len(running(world))) == ("completed", 1)


def test_a_failure_counts_if_it_arrives_before_the_engine_is_reported_back(world):
    deploy(world, make(world, attempts=1))
    end(world, running(world)[0])
    world.run(10)
    world.hang_engine("n3")
    end(world, running(world)[0])
    world.run(60)
    world.agents.reconnect("n3")
    world.run(1)
    world.announce_return("n3")
    world.run(60)
    assert (len(world.agents.started), running(world)) == (2, [])


def test_a_task_that_its_node_no_longer_finds_uses_no_attempt(world):
    """After a reboot, a node reports that as a failure to start."""
    deploy(world, make(world, attempts=1))
    for _ in range(2):
        world.agents.started.clear()
        end_unseen(world, FAILED)
    assert len(running(world)) == 1


def test_a_drained_node_gets_its_global_task_back_however_that_has_ended(world):
    deploy(world, make(world, "global", condition="on_failure"))
    world.agents.cut_off.add("n3")
    end(world, running(world)[0], COMPLETE)
    world.set_availability("n3", NodeAvailability.DRAIN)
    world.run(1)
    world.reconnect("n3")
    world.set_availability("n3", NodeAvailability.ACTIVE)
    world.run(10)
    assert len(running(world)) == 1


def test_a_rollback_still_starts_a_slot_that_had_succeeded(world):
    deploy(world, make(world, condition="on_failure"))
    end(world, running(world)[0], COMPLETE)
    world.run(1)
    world.set_availability("n3", NodeAvailability.PAUSE)
    deploy(world, make(world, condition="on_failure"))
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(5)
    world.set_availability("n3", NodeAvailability.ACTIVE)
    world.run(20)
    assert (status(world), len(running(world))) == ("rollback_completed", 1)
