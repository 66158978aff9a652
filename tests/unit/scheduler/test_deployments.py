"""A deployment takes several steps, and the managers go on working between them."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, seconds_until, status, tasks
from support.managers.scheduling.runs import PERIODS

from manager.cluster.edits import MAX_DEPLOYMENT, check_no_conflict
from manager.cluster.errors import SequenceError
from manager.cluster.rollback_targets import supersede_target
from manager.cluster.runtime_spec import files_of
from manager.cluster.services import roll_back_service
from swarm.contract import SCHEDULE_LABEL
from swarm.model import RollbackTarget, TaskState
from swarm.settings.addressing import DISCOVERY, FALLBACK
from swarm.settings.policy import STACK_LABEL


def in_stack(spec, labels=None):
    labels = {STACK_LABEL: "shop"} | (labels or {})
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def web(world):
    return world.store.view.services.require("web")


def put_files(world, data, stack="shop"):
    for name in "ab":
        world.put_config(name, data, stack)
        world.run(30)


def roll_back(world):
    """Return the contents that the service has after a rollback."""
    world.call(lambda tx: roll_back_service(tx, tx.services.require("web")))
    configs = world.store.view.configs
    return [configs.require(file.id).spec.data for file in files_of(web(world).spec.task)]


@pytest.mark.parametrize("changes_service", [False, True])
@pytest.mark.parametrize(
    ("mode", "replicas"),
    [("replicated", 1), ("replicated", 0), ("global", 1), ("job", 1), ("global job", 1)],
)
def test_a_rollback_undoes_exactly_the_last_deployment(world, mode, replicas, changes_service):
    spec, deployed = in_stack(world.spec("web", mode, replicas)), []
    for data in (b"1", b"2", b"3"):
        put_files(world, data)
        deploy(world, in_stack(world.spec("web", mode, replicas)) if changes_service else spec)
        world.run(30)
        deployed.append(web(world).spec)
    assert web(world).rollback_target is RollbackTarget.LAST_UPDATE  # New files are a change.
    assert (roll_back(world), web(world).spec) == ([b"2", b"2"], deployed[1])


@pytest.mark.parametrize(
    ("stack", "pause"), [("", 0), ("other", 0), ("shop", MAX_DEPLOYMENT / 1e9)]
)
def test_a_rollback_keeps_files_that_were_changed_separately(world, stack, pause):
    put_files(world, b"1")
    deploy(world, in_stack(world.spec("web")))
    put_files(world, b"2", stack)
    world.run(pause)
    deploy(world, in_stack(world.spec("web")))
    assert roll_back(world) == [b"2", b"2"]


def leave_alone(world, seen=None):
    """Record a deployment that has changed only other services."""
    version = seen or web(world).meta.version.index
    world.call(lambda tx: supersede_target(tx, "web", version))


def repeat(world):
    world.update("web", lambda spec: spec)


def begin_release(world, **settings):
    """Return the old and the new spec of an update that takes a while."""
    deploy(world, world.spec("web"))
    old = web(world).spec
    world.update("web", lambda _: world.spec("web", monitor=30, **settings))
    seconds_until(world, lambda: status(world) == "updating")
    return old, web(world).spec


@pytest.mark.parametrize(("before", "after"), [(60, 1), (1, 60), (1, 1)])
def test_a_service_that_was_left_alone_keeps_its_spec_in_a_rollback(world, before, after):
    old, new = begin_release(world)
    world.run(before)
    leave_alone(world)
    world.update("web", lambda spec: spec)
    world.change_leader()
    world.run(after)
    assert web(world).previous_spec == (old if status(world) == "updating" else new)
    roll_back(world)
    world.run(60)
    assert (web(world).spec, len(tasks(world))) == (new, 2)


@pytest.mark.parametrize("supersede", [leave_alone, repeat])
@pytest.mark.parametrize("action", ["rollback", "pause"])
def test_an_update_that_fails_after_a_later_one_can_be_rolled_back(world, action, supersede):
    old, _ = begin_release(world, behaviour="crashes later", action=action)
    supersede(world)
    seconds_until(world, lambda: status(world) != "updating")
    if action == "pause":
        roll_back(world)
    assert web(world).spec == old


@pytest.mark.parametrize(("before", "after"), [(60, 1), (1, 60), (1, 1)])
def test_a_rollback_after_a_repeated_update_keeps_the_spec(world, before, after):
    old, new = begin_release(world)
    world.run(before)
    repeat(world)
    world.run(after)
    assert web(world).previous_spec == (old if status(world) == "updating" else new)
    roll_back(world)
    world.run(60)
    assert (web(world).spec, len(tasks(world))) == (new, 2)


def test_a_repetition_that_an_earlier_release_has_stored_counts_too(world):
    _, new = begin_release(world)
    world.run(60)
    world.call(lambda tx: tx.update(replace(web(world), rollback_target=RollbackTarget.REPEATED)))
    roll_back(world)
    assert web(world).spec == new


def test_a_deployment_does_not_supersede_an_edit_that_it_has_not_seen(world):
    deploy(world, world.spec("web"))
    seen = web(world)
    deploy(world, world.spec("web"))
    leave_alone(world, seen.meta.version.index)
    roll_back(world)
    assert web(world).spec == seen.spec


def test_a_service_outside_the_stack_goes_back_one_deployment(world):
    put_files(world, b"1")
    deploy(world, world.spec("web"))
    put_files(world, b"2")
    put_files(world, b"3")
    assert roll_back(world) == [b"2", b"2"]


@pytest.mark.parametrize(
    ("settings", "outcome"),
    [
        ({}, "completed"),
        ({"behaviour": "rejected", "action": "pause"}, "paused"),
        ({"behaviour": "rejected", "action": "rollback"}, "rollback_completed"),
    ],
)
def test_the_end_of_an_update_is_no_conflict(world, settings, outcome):
    deploy(world, world.spec("web"))
    world.update("web", lambda _: world.spec("web", **settings))
    world.run(0.001)
    seen = web(world).last_edit.version.index
    world.run(60)
    assert (status(world), web(world).meta.version.index > seen) == (outcome, True)
    check_no_conflict(web(world), seen)


def test_a_scheduled_run_is_no_conflict(world):
    deploy(world, in_stack(world.spec("web", "job"), {SCHEDULE_LABEL: min(PERIODS)}))
    seen = web(world).meta.version.index
    world.run(130)
    assert web(world).meta.version.index > seen
    check_no_conflict(web(world), seen)
    check_no_conflict(replace(web(world), last_edit=None), seen)  # as an earlier release stored it


@pytest.mark.parametrize("mode", ["replicated", "job"])
@pytest.mark.parametrize(
    "change",
    [
        lambda world: world.update("web", in_stack),
        lambda world: world.update("web", lambda spec: spec),
        lambda world: put_files(world, b"3"),
        roll_back,
    ],
)
def test_another_users_change_is_a_conflict(world, mode, change):
    put_files(world, b"1")
    deploy(world, world.spec("web", mode))
    put_files(world, b"2")
    seen = web(world).meta.version.index
    change(world)
    world.run(30)
    for service in (web(world), replace(web(world), last_edit=None)):
        for version in (0, seen, service.meta.version.index + 1):
            with pytest.raises(SequenceError):
                check_no_conflict(service, version)


@pytest.mark.parametrize(
    ("discovery", "was_healthy", "replaced"),
    [
        ({DISCOVERY: "early"}, False, 3),
        ({DISCOVERY: "early"}, True, 1),
        ({DISCOVERY: "healthy"}, False, 1),
        ({FALLBACK: "true"}, False, 3),
        ({FALLBACK: "true"}, True, 1),
    ],
)
def test_replicas_that_wait_for_each_other_are_replaced_together(
    world, discovery, was_healthy, replaced
):
    world.create(world.spec("web", replicas=3, behaviour="slow"))
    state = TaskState.RUNNING if was_healthy else TaskState.ASSIGNED
    seconds_until(world, lambda: sum(task.status.state >= state for task in tasks(world)) == 3)
    spec = in_stack(world.spec("web", replicas=3, behaviour="slow"), discovery)
    world.update("web", lambda _: spec)
    world.run(0.2)
    assert sum(task.spec == spec.task for task in tasks(world)) == replaced
