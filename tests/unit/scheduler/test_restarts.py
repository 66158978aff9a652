"""Restart policies, jobs and the task history."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, end, load, running, seconds_until, tasks

from manager.cluster.service_status import count_tasks
from swarm.api import codec
from swarm.docker.jobs import take_literally
from swarm.model import NodeAvailability, ServiceSpec, TaskState


def restart_delay(world, state=TaskState.FAILED):
    """End the task, and return after how many seconds the next one was told to run."""
    (task,) = running(world)
    end(world, task, state)
    world.run(0.1)
    seconds = seconds_until(world, lambda: tasks(world)[-1].desired_state is TaskState.RUNNING)
    seconds_until(world, lambda: running(world))
    return round(seconds)


def test_the_delay_doubles_after_quick_failures_and_is_reset_by_a_stable_run(world):
    deploy(world, world.spec("web", delay=1))
    assert [restart_delay(world) for _ in range(5)] == [1, 2, 4, 5, 5]
    world.run(10)
    assert restart_delay(world) == 1


def test_only_rejections_make_the_default_delay_grow(world):
    deploy(world, world.spec("web"))
    assert [restart_delay(world) for _ in range(6)] == [5] * 6
    world.revisions[0] = replace(world.revisions[0], behaviour="rejected")
    end(world, running(world)[0])
    world.run(1)
    delays = []
    for _ in range(6):
        last = tasks(world)[-1].id
        delays.append(seconds_until(world, lambda last=last: tasks(world)[-1].id != last))
    assert delays == pytest.approx([4 + 5, 10, 20, 40, 60, 60], abs=0.5)


@pytest.mark.parametrize("mode", ["replicated", "global", "job", "global job"])
@pytest.mark.parametrize(
    ("settings", "attempts"),
    [
        ({"behaviour": "rejected"}, 3),
        ({"behaviour": "rejected", "delay": 0}, 5),
        ({"behaviour": "rejected", "attempts": 100}, 6),
        ({"behaviour": "fails unstarted"}, 6),
        ({"behaviour": "dropped"}, 6),
    ],
)
def test_a_task_that_cannot_start_waits_for_the_restart_delay(world, mode, settings, attempts):
    world.create(world.spec("web", mode, constraints=["Node.ID!=n1"], **settings))
    world.run(12)
    world.restart_duties()
    world.run(17)
    slots = 2 if "global" in mode else 1
    assert world.checker.counts["tasks created"] == attempts * slots


def test_a_corrected_image_does_not_wait_for_the_restart_delay(world):
    deploy(world, world.spec("web", behaviour="rejected", delay=60))
    deploy(world, world.spec("web", delay=60))
    assert running(world)


def test_the_delay_does_not_double_after_success(world):
    deploy(world, world.spec("web"))
    assert [restart_delay(world, TaskState.COMPLETE) for _ in range(3)] == [5, 5, 5]


@pytest.mark.parametrize(
    ("condition", "state", "again"),
    [
        ("any", TaskState.COMPLETE, True),
        ("on_failure", TaskState.COMPLETE, False),
        ("on_failure", TaskState.FAILED, True),
        ("none", TaskState.FAILED, False),
    ],
)
def test_restart_condition(world, condition, state, again):
    deploy(world, world.spec("web", condition=condition))
    end(world, running(world)[0], state)
    world.run(10)
    assert bool(running(world)) is again
    assert tasks(world)[0].desired_state is TaskState.SHUTDOWN


def test_the_limit_on_attempts_outlasts_the_history_and_the_leader(world, monkeypatch):
    monkeypatch.setattr("manager.process.task_reaper.MAX_KEPT_ATTEMPTS", 2)
    deploy(world, world.spec("web", behaviour="crashes", attempts=7))
    for _ in range(20):
        world.run(7)
        world.change_leader()
    assert world.checker.counts["tasks created"] == 8
    assert len(tasks(world)) == 5


def test_attempts_count_only_within_the_window(world):
    deploy(world, world.spec("web", attempts=1, window=20))
    for _ in range(3):
        world.run(21)
        assert restart_delay(world) == 5
    end(world, running(world)[0])
    world.run(100)
    assert running(world) == []


def test_moving_a_task_is_no_attempt(world):
    deploy(world, world.spec("web", attempts=1))
    for node_id in ("n1", "n2"):
        world.set_availability(node_id, NodeAvailability.DRAIN)
        world.run(4)
    assert load(world) == {"n3": 1}


def test_the_history_limit_includes_the_running_task(world):
    deploy(world, world.spec("web"))
    for _ in range(7):
        restart_delay(world, TaskState.COMPLETE)
    assert len(tasks(world)) == 5


def test_a_job_runs_each_slot_once_and_again_after_an_update(world):
    spec = world.spec("web", "job", 5)
    deploy(world, spec)
    assert count_tasks(world.store.view, "web") == (2, 2, 0)
    world.run(60)
    assert sorted(task.slot for task in tasks(world, TaskState.COMPLETE)) == [0, 1, 2, 3, 4]
    deploy(world, spec)
    world.run(60)
    assert count_tasks(world.store.view, "web") == (2, 0, 5)
    assert world.checker.counts["tasks created"] == 10


@pytest.mark.parametrize(
    ("numbers", "is_literal", "at_once"),
    [
        ((0, 0), True, 0),
        ((2, 0), True, 0),
        ((0, 3), True, 0),
        ((0, 0), False, 1),
        ((0, 2), False, 2),
    ],
)
def test_a_zero_parks_a_job_only_if_it_comes_from_docker(world, numbers, is_literal, at_once):
    message = codec.encode(world.spec("web", "job", 1))
    message.replicated_job.max_concurrent, message.replicated_job.total_completions = numbers
    if is_literal:
        take_literally(message)
    deploy(world, codec.decode(ServiceSpec, message))
    assert len(tasks(world)) == at_once
    assert count_tasks(world.store.view, "web").desired == (numbers[0] if is_literal else at_once)


def test_only_failed_tasks_of_a_job_are_repeated(world):
    deploy(world, world.spec("web", "job", 2))
    end(world, running(world)[0])
    world.run(60)
    assert [task.status.state.name for task in tasks(world)] == ["FAILED", "COMPLETE", "COMPLETE"]


def test_a_global_job_runs_once_on_every_node(world):
    world.set_availability("n3", NodeAvailability.DRAIN)
    deploy(world, world.spec("web", "global job"))
    world.run(5)
    world.set_availability("n1", NodeAvailability.DRAIN)
    world.run(1)
    for node_id in ("n1", "n3"):
        world.set_availability(node_id, NodeAvailability.ACTIVE)
    world.run(60)
    assert sorted(task.node_id for task in tasks(world)) == ["n1", "n2", "n3"]
    assert count_tasks(world.store.view, "web") == (0, 0, 3)


@pytest.mark.parametrize("state", [TaskState.COMPLETE, TaskState.FAILED])
def test_a_node_that_returns_gets_a_global_task_however_the_old_one_ended(world, state):
    """When a host shuts down, its containers exit with any code, which Docker reports."""
    world.run_docker("n1")
    deploy(world, world.spec("web", "global", condition="on_failure", attempts=1))
    (task,) = (task for task in running(world) if task.node_id == "n1")
    end(world, task)
    world.run(10)
    (task,) = (task for task in running(world) if task.node_id == "n1")
    world.cut_off("n1")
    world.run(6)
    end(world, task, state)
    world.change_leader()
    world.reconnect("n1")
    world.run(10)
    assert load(world) == {"n1": 1, "n2": 1, "n3": 1}
    (task,) = (task for task in running(world) if task.node_id == "n1")
    end(world, task, state)
    world.run(10)
    assert load(world) == {"n2": 1, "n3": 1}
