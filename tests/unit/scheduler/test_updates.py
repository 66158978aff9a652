"""Rolling updates and rollbacks."""

from dataclasses import replace

import pytest
from support.managers.scheduling.clients import reported
from support.managers.scheduling.queries import (
    deploy,
    end,
    load,
    running,
    seconds_until,
    status,
    tasks,
)
from support.managers.scheduling.services import constrained, labelled, scaled, with_token

from manager.cluster.services import roll_back_service, update_service
from manager.dispatcher.task_status import as_stored
from manager.scheduler.executor import write_status
from swarm.model import NodeAvailability, NodeState, TaskReason, TaskState

BOTH_MODES = pytest.mark.parametrize("mode", ["replicated", "global"])


def revisions(world):
    return sorted(task.spec.force_update for task in running(world))


def service(world):
    return world.store.view.services.require("web")


@BOTH_MODES
@pytest.mark.parametrize(
    ("settings", "fewest"),
    [({}, 2), ({"parallelism": 2}, 1), ({"parallelism": 0}, 0), ({"start_first": True}, 3)],
)
def test_parallelism_and_order(world, mode, settings, fewest):
    deploy(world, world.spec("web", mode, 3))
    world.update("web", lambda _: world.spec("web", mode, 3, **settings))
    counts = []

    def is_over():
        counts.append(sum(task.desired_state is TaskState.RUNNING for task in running(world)))
        return status(world) == "completed"

    seconds_until(world, is_over)
    assert min(counts) == fewest
    assert revisions(world) == [1, 1, 1]
    assert load(world) == {"n1": 1, "n2": 1, "n3": 1}


def test_the_delay_and_the_monitoring_period_outlast_the_leader(world):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, update_delay=30, monitor=20))
    seconds_until(world, lambda: revisions(world) == [0, 1])
    world.change_leader()
    assert round(seconds_until(world, lambda: len(tasks(world)) == 4)) == 30
    seconds_until(world, lambda: revisions(world) == [1, 1])
    world.change_leader()
    assert round(seconds_until(world, lambda: status(world) == "completed")) == 30


@pytest.mark.parametrize(("replicas", "outcome"), [(1, "paused"), (2, "completed")])
def test_a_crash_within_the_delay_counts_only_for_the_last_task(world, replicas, outcome):
    deploy(world, world.spec("web", replicas=replicas))
    deploy(world, world.spec("web", replicas=replicas, update_delay=40, monitor=5, action="pause"))
    seconds_until(world, lambda: 1 in revisions(world))
    world.run(20)
    end(world, running(world)[-1])
    world.run(120)
    assert status(world) == outcome


@BOTH_MODES
@pytest.mark.parametrize(
    ("settings", "state", "left"),
    [
        pytest.param({}, "paused", 2, marks=pytest.mark.long),
        ({"action": "rollback"}, "rollback_completed", 3),
        pytest.param({"ratio": 0.4}, "paused", 1, marks=pytest.mark.long),
        pytest.param({"action": "continue"}, "completed", 0, marks=pytest.mark.long),
        pytest.param(
            {"action": "rollback", "ratio": 0.4}, "rollback_completed", 3, marks=pytest.mark.long
        ),
        pytest.param({"start_first": True}, "paused", 3, marks=pytest.mark.long),
    ],
)
def test_a_broken_update_reaches_a_final_state(world, mode, settings, state, left):
    deploy(world, world.spec("web", mode, 3))
    deploy(world, world.spec("web", mode, 3, behaviour="fails to start", **settings))
    world.run(60)
    assert (status(world), revisions(world)) == (state, [0] * left)


def test_failures_that_equal_the_ratio_are_tolerated(world):
    """0.7 is a little less as the 32-bit number in the spec."""
    deploy(world, world.spec("web", replicas=10))
    deploy(world, world.spec("web", replicas=10, parallelism=0, ratio=0.7, monitor=30))
    world.run(3)
    for task in running(world)[:7]:
        end(world, task)
    world.run(60)
    assert status(world) == "completed"


@pytest.mark.parametrize(("after", "state"), [(3, "rollback_completed"), (7, "completed")])
def test_only_a_failure_within_the_monitoring_period_counts(world, after, state):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, update_delay=30, action="rollback"))
    seconds_until(world, lambda: revisions(world) == [0, 1])
    world.run(after)
    end(world, running(world)[-1])
    world.run(60)
    assert status(world) == state


def test_an_automatic_rollback_keeps_the_new_size_and_forgets_the_broken_spec(world):
    deploy(world, world.spec("web"))
    broken = world.spec("web", behaviour="crashes", action="rollback")
    world.update("web", lambda _: broken)
    world.update("web", lambda _: scaled(broken, 2))
    world.run(30)
    assert (status(world), revisions(world)) == ("rollback_completed", [0, 0])
    assert service(world).previous_spec is None


def test_a_manual_rollback_can_be_undone(world):
    deploy(world, world.spec("web"))
    deploy(world, world.spec("web"))
    for expected in (0, 1):
        world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
        world.run(20)
        assert (status(world), revisions(world)) == ("rollback_completed", [expected])


def test_an_update_without_changes_resumes_a_paused_one(world):
    deploy(world, world.spec("web", replicas=3))
    spec = world.spec("web", replicas=3, behaviour="first crashes")
    deploy(world, spec)
    seconds_until(world, lambda: status(world) == "paused")
    deploy(world, spec)
    world.run(30)
    assert (status(world), revisions(world)[-2:]) == ("completed", [1, 1])
    assert service(world).previous_spec == service(world).spec


def test_a_token_and_a_constraint_that_is_met_replace_nothing(world):
    spec = world.spec("web", replicas=3)
    deploy(world, spec)
    before = tasks(world)
    deploy(world, constrained(with_token(spec, "new"), ["node.labels.ok==yes"]))
    assert (status(world), tasks(world)) == (None, before)
    world.set_label("n1", "no")
    world.run(5)
    assert set(load(world)) == {"n2", "n3"}, "the constraint applies to them all the same"


def test_a_global_update_skips_paused_and_excluded_nodes(world):
    deploy(world, world.spec("web", "global"))
    world.set_availability("n2", NodeAvailability.PAUSE)
    deploy(world, world.spec("web", "global", constraints=["Node.ID!=n1"]))
    world.run(20)
    assert (status(world), revisions(world)) == ("completed", [0, 1])
    world.set_availability("n2", NodeAvailability.ACTIVE)
    world.run(20)
    assert (status(world), revisions(world)) == ("completed", [1, 1])


@pytest.mark.parametrize("absence", ["paused", "down"])
def test_a_skipped_node_is_updated_although_its_task_had_finished(world, absence):
    deploy(world, world.spec("web", "global", condition="on_failure"))
    for task in running(world):
        end(world, task, TaskState.COMPLETE)
    if absence == "paused":
        world.set_availability("n2", NodeAvailability.PAUSE)
    else:
        world.cut_off("n2")
    world.run(10)
    deploy(world, world.spec("web", "global", condition="on_failure"))
    world.run(20)
    assert (status(world), revisions(world)) == ("completed", [1, 1])
    if absence == "paused":
        world.set_availability("n2", NodeAvailability.ACTIVE)
    else:
        world.reconnect("n2")
    world.run(20)
    assert (status(world), revisions(world)) == ("completed", [1, 1, 1])
    for task in running(world):
        end(world, task, TaskState.COMPLETE)
    world.run(20)
    assert len(tasks(world)) == 6


@pytest.mark.parametrize(("mode", "is_update_later"), [("global", False), ("replicated", True)])
def test_a_finished_slot_that_no_update_has_skipped_stays_finished(world, mode, is_update_later):
    """A task can be outdated without an update, for example after an upgrade of the managers."""
    for _ in range(2):
        deploy(world, world.spec("web", mode, condition="on_failure"))
        world.run(20)
    for task in running(world):
        end(world, task, TaskState.COMPLETE)
    world.run(1)
    spec = world.spec("web", mode, condition="on_failure")

    def outdate(tx):
        service = tx.services.require("web")
        update = service.update_status
        if is_update_later:
            update = replace(update, started_at=tx.now)
        tx.update(replace(service, spec=spec, spec_version=None, update_status=update))

    world.call(outdate)
    world.run(20)
    assert (status(world), running(world)) == ("completed", [])


def test_a_replacement_is_prepared_while_the_old_task_has_the_port_and_the_gpu(world):
    deploy(world, world.spec("web", "global", gpus=1, host_port=80))
    world.update("web", lambda _: world.spec("web", "global", gpus=1, host_port=80))
    world.run(0.03)
    new = tasks(world)[-1]
    assert (new.desired_state, new.status.state) == (TaskState.READY, TaskState.ASSIGNED)


@BOTH_MODES
@pytest.mark.parametrize("seconds", [0.1, 1.5, 3, 4.5])
def test_an_update_finishes_if_the_slot_states_are_missing(world, mode, seconds):
    """Docker's managers store none."""
    deploy(world, world.spec("web", mode, 3))
    world.update("web", lambda _: world.spec("web", mode, 3))
    world.run(seconds)
    world.write(lambda tx: [tx.update(replace(task, slot_state=None)) for task in tx.tasks])
    world.change_leader()
    world.run(60)
    assert (status(world), revisions(world)) == ("completed", [1, 1, 1])
    assert world.checker.counts["tasks created"] == 6


def test_a_prepared_task_keeps_waiting_if_the_order_changes_to_start_first(world):
    """It has been given the GPU of the task that is still stopping."""
    deploy(world, world.spec("web", "global", gpus=1))
    spec = world.spec("web", "global", gpus=1)
    world.update("web", lambda _: spec)
    world.run(0.03)
    start_first = world.spec("web", "global", start_first=True).update
    world.update("web", lambda _: replace(spec, update=start_first))
    world.run(0.03)
    assert tasks(world)[-1].desired_state is TaskState.READY


@pytest.mark.parametrize("then", ["update", "rollback"])
def test_a_spec_gets_a_new_version_after_two_updates_in_one_log_entry(world, then):
    """A task with the service's spec version counts as up to date."""
    deploy(world, world.spec("web"))
    spec = world.spec("web")
    specs = spec, labelled(spec, {"a": "b"})
    world.write(lambda tx: [update_service(tx, tx.services.require("web"), it) for it in specs])
    seconds_until(world, lambda: revisions(world) == [1])
    assert status(world) == "updating"
    if then == "update":
        world.update("web", lambda _: world.spec("web"))
    else:
        world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(20)
    assert revisions(world) == [2 if then == "update" else 0]


@pytest.mark.parametrize(
    ("settings", "outcome"),
    [
        ({}, "completed"),
        ({"behaviour": "crashes", "condition": "none"}, "paused"),
        ({"behaviour": "crashes", "condition": "none", "action": "rollback"}, "rollback_completed"),
    ],
)
def test_an_update_ends_if_the_service_is_written_just_before_its_status(
    world, monkeypatch, settings, outcome
):
    """An update that changes nothing is no reason to plan, but it does invalidate a plan."""
    transact, overtaken = world.store.transact, []

    async def overtake(build):
        if getattr(build, "func", None) is write_status and not overtaken:
            overtaken.append(build)
            await transact(lambda tx: update_service(tx, service(world), service(world).spec))
        return await transact(build)

    deploy(world, world.spec("web"))
    monkeypatch.setattr(world.store, "transact", overtake)
    world.update("web", lambda _: world.spec("web", **settings))
    world.run(60)
    assert overtaken
    assert status(world) == outcome


@pytest.mark.parametrize(("exit_after", "outcome"), [(2, "paused"), (40, "completed")])
def test_an_update_waits_for_the_code_of_an_exit_in_its_monitoring_period(
    world, exit_after, outcome
):
    def report(**changes):
        def build(tx):
            task = tx.tasks.require(first.id)
            stored = as_stored(task, replace(task.status, **changes), "m1", tx.now)
            tx.update(replace(task, status=stored))

        world.write(build)

    deploy(world, world.spec("web", replicas=2))
    new = world.spec("web", replicas=2, monitor=10, update_delay=30, condition="none")
    world.update("web", lambda _: new)
    seconds_until(world, lambda: 1 in revisions(world))
    (first,) = (task for task in running(world) if task.spec.force_update == 1)
    world.run(exit_after)
    report(reason=TaskReason.EXITED_UNATTENDED)
    world.run(120)
    assert status(world) == ("updating" if outcome == "paused" else outcome)
    assert outcome != "paused" or "exit code" in reported(world).wait.text
    end(world, first)
    world.run(10)
    assert status(world) == outcome


def test_scaling_down_removes_the_slot_that_an_update_is_busy_with(world):
    """The next slot takes its place in the same commit."""
    deploy(world, world.spec("web", replicas=2))
    world.update("web", lambda _: world.spec("web", replicas=2))
    seconds_until(world, lambda: len(tasks(world)) == 4)
    world.update("web", lambda _: world.spec("web", replicas=2))
    world.run(0.03)
    world.update("web", lambda spec: scaled(spec, 1))
    world.run(20)
    assert (status(world), revisions(world)) == ("completed", [2])


def test_a_second_update_counts_a_slot_that_is_down_on_an_unknown_node(world):
    deploy(world, world.spec("web", "global"))
    slow = world.spec("web", "global", behaviour="slow")
    world.update("web", lambda _: slow)
    seconds_until(world, lambda: world.checker.counts["tasks updated"])
    world.set_state("n1", NodeState.UNKNOWN)
    deploy(world, world.spec("web", "global"))
    assert world.checker.counts["tasks updated"] == 1
