"""Stopping, starting and restarting a service."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import (
    deploy,
    end,
    running,
    seconds_until,
    status,
    tasks,
)
from support.managers.scheduling.services import labelled, scaled
from support.managers.scheduling.simulated_swarm import running_world
from support.managers.scheduling.stops import StopChecker, request

from manager.cluster.homes import forget_homes
from manager.cluster.service_status import count_tasks
from manager.cluster.services import roll_back_service
from manager.scheduler.lifecycle import restart_service, start_service, stop_service
from manager.scheduler.report import report_rollout
from swarm.contract import SCHEDULE_LABEL, SCHEDULER_LABEL, STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.model import NodeAvailability, TaskState
from swarm.reports.rollout import RolloutKind, RolloutPhase, WaitCause


@pytest.fixture
def world():
    with running_world(checker=StopChecker) as made:
        yield made


def do(world, change, seconds=10):
    request(world, change)
    world.run(seconds)


def call(world, change):
    world.call(lambda tx: change(tx, tx.services.require("web")))


def report(world):
    view = world.store.view
    return report_rollout(view, view.services.require("web"), world.now())


def places(world):
    return sorted((task.slot, task.node_id) for task in running(world))


@pytest.mark.parametrize("condition", ["any", "none"])
@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_a_service_stays_stopped_and_returns_to_its_nodes(world, mode, condition):
    world.set_availability("n1", NodeAvailability.PAUSE if mode == "replicated" else 0)
    deploy(world, world.spec("web", mode, replicas=3, condition=condition))
    before = places(world)
    do(world, stop_service)
    world.set_availability("n1", NodeAvailability.ACTIVE)
    world.change_leader()
    world.run(100)
    assert (running(world), report(world).phase) == ([], RolloutPhase.STOPPED)
    assert count_tasks(world.store.view, "web").desired == 0
    do(world, start_service)
    assert (places(world), report(world).phase) == (before, RolloutPhase.COMPLETE)


def test_a_stopped_task_without_a_node_gives_no_reason_until_the_start(world):
    for node_id in ("n1", "n2", "n3"):
        world.set_label(node_id, "no")
    deploy(world, world.spec("web", constraints=["node.labels.ok==yes"]))

    def reasons():
        return [task.status.err.partition(" (")[0] for task in tasks(world)]

    assert reasons() == ["no suitable node"]
    do(world, stop_service)
    assert reasons() == [""]
    do(world, start_service)
    assert reasons() == ["no suitable node"]


def test_a_stop_names_the_node_that_it_waits_for(world):
    deploy(world, world.spec("web", "global"))
    world.cut_off("n2")
    do(world, stop_service, 60)
    assert report(world).phase is RolloutPhase.STOPPING
    assert (report(world).wait.cause, report(world).wait.node_id) == (WaitCause.NODE, "n2")
    world.reconnect("n2")
    world.run(5)
    assert report(world).phase is RolloutPhase.STOPPED


@pytest.mark.parametrize("changes", [(stop_service, start_service), (restart_service,)])
def test_a_failed_replica_runs_again_but_not_a_finished_one(world, changes):
    deploy(world, world.spec("web", replicas=3, condition="none"))
    first, second, _ = running(world)
    end(world, first, TaskState.COMPLETE)
    end(world, second)
    world.run(5)
    for change in changes:
        do(world, change, 30)
    assert first.slot not in dict(places(world))
    assert (len(running(world)), len(tasks(world))) == (2, 5)


def test_a_start_revives_a_replica_that_has_failed_for_good(world):
    deploy(world, world.spec("web", replicas=2, condition="none"))
    failed, other = running(world)
    end(world, failed)
    world.run(5)
    do(world, start_service)
    assert len(running(world)) == 2
    assert other in running(world)


def test_a_job_continues_with_its_unfinished_slots(world):
    deploy(world, world.spec("web", "job", replicas=2, condition="none", behaviour="hangs"))
    done, interrupted = running(world)
    end(world, done, TaskState.COMPLETE)
    do(world, stop_service, 30)
    assert not running(world)
    do(world, start_service, 2)
    assert [task.slot for task in running(world)] == [interrupted.slot]


def test_a_schedule_skips_the_runs_that_it_has_missed(world):
    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: "0 * * * *"}))
    do(world, stop_service, 7200)
    do(world, start_service)
    assert not tasks(world)
    world.run(3600)
    assert len(tasks(world)) == 1


def test_changes_wait_for_the_start_which_rolls_a_bad_one_back(world):
    good = world.spec("web", action="rollback")
    deploy(world, good)
    do(world, stop_service)
    deploy(world, scaled(world.spec("web", behaviour="crashes", action="rollback"), 2))
    assert (len(tasks(world)), status(world)) == (1, "completed")
    do(world, start_service, 60)
    assert status(world) == "rollback_completed"
    assert [task.spec for task in running(world)] == [good.task]


@pytest.mark.parametrize("start_first", [False, True])
@pytest.mark.parametrize("mode", ["replicated", "global", "sticky"])
def test_a_restart_replaces_one_task_at_a_time_on_its_node(world, mode, start_first):
    kind = "global" if mode == "global" else "replicated"
    spec = world.spec("web", kind, replicas=3, start_first=start_first)
    deploy(world, labelled(spec, {STICKY_LABEL: "true"}) if mode == "sticky" else spec)
    before = places(world)
    do(world, restart_service, 0.1)
    assert report(world).kind is RolloutKind.RESTART

    def is_over():
        assert len(running(world)) >= (3 if start_first else 2)
        return status(world) == "completed"

    seconds_until(world, is_over)
    assert (places(world), len(tasks(world))) == (before, 6)


def test_a_failed_restart_pauses_and_rolls_nothing_back(world):
    deploy(world, world.spec("web", replicas=2))
    spec = world.spec("web", replicas=2, action="rollback")
    deploy(world, spec)
    world.run(30)
    world.revisions[1] = replace(world.revisions[1], behaviour="crashes")
    do(world, restart_service, 30)
    assert (status(world), world.store.view.services.require("web").spec) == ("paused", spec)
    world.agents.is_calm = True
    do(world, restart_service, 60)
    assert status(world) == "completed"


def test_a_stop_ends_a_restart(world):
    deploy(world, world.spec("web", replicas=3))
    do(world, restart_service, 0.1)
    do(world, stop_service)
    do(world, start_service)
    assert (status(world), len(running(world))) == (None, 3)


def test_an_interrupted_rollback_resumes_as_a_rollback(world):
    deploy(world, world.spec("web", replicas=3))
    deploy(world, world.spec("web", replicas=3))
    call(world, roll_back_service)
    do(world, stop_service)
    do(world, start_service, 30)
    assert status(world) == "rollback_completed"


def test_a_restart_does_not_replace_an_unfinished_update(world):
    deploy(world, world.spec("web"))
    deploy(world, world.spec("web"))
    with pytest.raises(PreconditionError, match="whose update is in progress"):
        call(world, restart_service)


@pytest.mark.parametrize("change", [stop_service, restart_service])
def test_an_external_scheduler_is_refused(world, change):
    deploy(world, labelled(world.spec("web"), {SCHEDULER_LABEL: "mine"}))
    with pytest.raises(PreconditionError, match="external scheduler"):
        call(world, change)


def test_only_a_removed_service_loses_its_homes(world):
    def forget():
        world.call(lambda tx: forget_homes(tx, {"web"}, {"n2"}))
        return sorted(home.node_id for home in world.store.view.clusters.only().slot_homes)

    deploy(world, labelled(world.spec("web", replicas=3), {STICKY_LABEL: "true"}))
    world.update("web", lambda spec: scaled(spec, 0))
    world.run(10)
    assert forget() == ["n1", "n2", "n3"]
    world.remove("web")
    assert forget() == ["n2"]
