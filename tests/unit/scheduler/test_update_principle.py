"""Updates follow Docker's facts, and delay only the stop of serving tasks and their completion."""

from dataclasses import replace

import pytest
from support.managers.scheduling.agents import LISTEN_WAIT, SHORT_RUN, Worker
from support.managers.scheduling.queries import deploy, end, running, seconds_until, status, tasks
from support.managers.scheduling.services import constrained, scaled, with_health_check

from manager.cluster.services import roll_back_service
from manager.scheduler.phases import EFFECTS, UpdatePhase
from swarm.model import NodeAvailability, TaskState

BOTH_ORDERS = pytest.mark.parametrize("start_first", [False, True])
ALL_WORKERS = pytest.mark.parametrize("worker", Worker)


def use(world, worker):
    world.agents.workers = {node.id: worker for node in world.store.view.nodes}


def count_starts(world, spec, seconds):
    """Deploy a spec, and return how many programs start in the time that follows."""
    before = len(world.agents.started)
    world.update("web", lambda _: spec)
    world.run(seconds)
    return len(world.agents.started) - before


def deploy_job(world, replicas, **settings):
    """Deploy a cron-style service, and let its first run end."""
    job = {"behaviour": "finishes", "condition": "none"} | settings
    deploy(world, world.spec("web", replicas=replicas, **job))
    world.run(5)


def roll_back(world):
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))


def set_behaviour(world, revision, behaviour):
    world.revisions[revision] = replace(world.revisions[revision], behaviour=behaviour)


def test_the_table_covers_every_phase():
    assert EFFECTS.keys() == set(UpdatePhase)


# Advancing


def test_idle_slots_advance_when_a_task_is_healthy_and_completion_waits_until_all_listen(world):
    deploy_job(world, 3)
    assert count_starts(world, world.spec("web", replicas=3, behaviour="listens late"), 3) == 3
    assert not running(world)
    seconds_until(world, lambda: status(world) == "completed")
    assert len(running(world)) == 3


def test_the_update_delay_begins_when_a_task_is_healthy(world):
    deploy_job(world, 2)
    world.update(
        "web", lambda _: world.spec("web", replicas=2, behaviour="listens late", update_delay=4)
    )
    seconds_until(world, lambda: len(world.agents.healthy) == 3)
    world.change_leader()
    assert round(seconds_until(world, lambda: len(tasks(world)) == 4)) == 4


@BOTH_ORDERS
def test_a_serving_slot_waits_until_the_previous_task_listens(world, start_first):
    deploy(world, world.spec("web", replicas=3))
    spec = world.spec("web", replicas=3, behaviour="listens late", start_first=start_first)
    assert count_starts(world, spec, LISTEN_WAIT / 1000) == 1
    assert (len(tasks(world)), len(running(world))) == (4, 3 if start_first else 2)
    seconds_until(world, lambda: status(world) == "completed")
    assert sum(task.spec == spec.task for task in running(world)) == 3


# Failing


@pytest.mark.parametrize(
    ("settings", "ending", "seconds", "state"),
    [
        ({}, TaskState.FAILED, 4, "paused"),
        ({}, TaskState.FAILED, 6, "completed"),
        ({"condition": "on_failure"}, TaskState.FAILED, 4, "paused"),
        ({"host_port": 80}, TaskState.COMPLETE, 4, "paused"),
        ({"host_port": 80, "condition": "none"}, TaskState.FAILED, 4, "paused"),
        # A job has Docker's period, which begins when it is healthy.
        ({}, TaskState.COMPLETE, 1, "completed"),
        ({"condition": "on_failure"}, TaskState.COMPLETE, 1, "completed"),
        ({"condition": "none"}, TaskState.FAILED, 1, "completed"),
        ({"monitor": 12}, TaskState.COMPLETE, 1, "paused"),
    ],
)
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_server_is_monitored_after_it_listens(world, replicas, settings, ending, seconds, state):
    deploy(world, world.spec("web", replicas=replicas))
    spec = world.spec("web", replicas=replicas, behaviour="listens late", **settings)
    world.update("web", lambda _: spec)
    seconds_until(world, lambda: any(task.spec == spec.task for task in running(world)))
    world.run(seconds)
    world.change_leader()
    end(world, tasks(world)[replicas], ending)
    world.run(60)
    assert status(world) == state


@BOTH_ORDERS
@ALL_WORKERS
@pytest.mark.parametrize("parallelism", [0, 1])
def test_a_release_that_listens_late_and_crashes_is_rolled_back(
    world, worker, start_first, parallelism
):
    use(world, worker)
    sound = world.spec("web", replicas=6)
    deploy(world, sound)
    settings = {"action": "rollback", "start_first": start_first, "parallelism": parallelism}
    deploy(world, world.spec("web", replicas=6, behaviour="listens late and crashes", **settings))
    world.run(120)
    assert status(world) == "rollback_completed"
    assert [task.spec for task in running(world)] == [sound.task] * 6


@pytest.mark.parametrize(("crashes", "state"), [(False, "completed"), (True, "paused")])
def test_a_task_is_still_monitored_while_a_drain_replaces_it(world, crashes, state):
    deploy(world, world.spec("web"))
    spec = world.spec("web", behaviour="listens late", start_first=True, monitor=20)
    world.update("web", lambda _: spec)
    seconds_until(world, lambda: [task.spec for task in running(world)] == [spec.task])
    (task,) = running(world)
    world.set_availability(task.node_id, NodeAvailability.DRAIN)
    seconds_until(world, lambda: len(tasks(world)) == 3)
    if crashes:
        end(world, task)
    world.run(60)
    assert status(world) == state


def test_a_late_crash_does_not_count_once_the_last_slot_has_begun(world):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, update_delay=40, condition="none"))
    world.run(20)
    end(world, running(world)[-1])
    world.run(120)
    assert status(world) == "completed"


@BOTH_ORDERS
def test_a_task_that_never_serves_fails_even_after_the_monitoring_period(world, start_first):
    deploy(world, world.spec("web", replicas=3))
    settings = {"monitor": 1, "action": "rollback", "start_first": start_first}
    deploy(world, world.spec("web", replicas=3, behaviour="aborts", **settings))
    world.run(30)
    assert (status(world), len(running(world))) == ("rollback_completed", 3)


@pytest.mark.parametrize(
    ("worker", "behaviour", "action"),
    [
        (Worker.CURRENT, "crashes", "pause"),
        (Worker.CURRENT, "aborts", "rollback"),
        (Worker.CURRENT, "never healthy", "pause"),
        (Worker.V0_9, "aborts", "pause"),
        (Worker.DOCKER, "crashes", "rollback"),
    ],
)
def test_a_broken_job_gets_no_further_once_it_has_crashed(world, worker, behaviour, action):
    use(world, worker)
    deploy_job(world, 12, action=action)
    broken = world.spec("web", replicas=12, behaviour=behaviour, condition="none", action=action)
    world.update("web", lambda _: broken)
    seconds_until(world, lambda: tasks(world, TaskState.FAILED))
    begun = sum(task.spec == broken.task for task in tasks(world))
    world.run(60)
    assert sum(task.spec == broken.task for task in tasks(world)) == begun < 12


def test_a_crash_stops_a_job_that_has_succeeded_in_other_slots(world):
    deploy_job(world, 12)
    world.update(
        "web", lambda _: world.spec("web", replicas=12, behaviour="finishes", condition="none")
    )
    seconds_until(world, lambda: len(tasks(world, TaskState.COMPLETE)) > 12)
    end(world, next(it.task for it in world.agents.containers.values() if it.runs))
    begun = len(tasks(world))
    world.run(60)
    assert (status(world), len(tasks(world))) == ("paused", begun)
    assert begun < 24


@ALL_WORKERS
def test_a_short_job_runs_in_more_slots_than_begin_before_its_exit(world, worker):
    use(world, worker)
    deploy_job(world, 12)
    spec = world.spec("web", replicas=12, behaviour="finishes", condition="none")
    assert count_starts(world, spec, 12 * (SHORT_RUN / 1000 + 1)) == 12


# Restarting


@pytest.mark.parametrize(("limit", "starts"), [({"condition": "none"}, 1), ({"attempts": 2}, 3)])
@pytest.mark.parametrize("behaviour", ["aborts", "finishes"])
def test_the_restart_policy_applies_to_a_task_that_has_been_healthy(
    world, behaviour, limit, starts
):
    deploy(world, world.spec("web"))
    spec = world.spec("web", behaviour=behaviour, start_first=True, action="continue", **limit)
    assert count_starts(world, with_health_check(spec, ["CMD", "true"]), 120) == starts
    assert [task.spec.force_update for task in running(world)] == [0]


@ALL_WORKERS
def test_a_task_that_never_gets_healthy_is_repeated_once_in_each_monitoring_period(world, worker):
    use(world, worker)
    deploy(world, world.spec("web"))
    settings = {"condition": "none", "delay": 0, "monitor": 20, "action": "continue"}
    spec = world.spec("web", behaviour="never healthy", start_first=True, **settings)
    assert count_starts(world, with_health_check(spec, ["CMD", "false"]), 60) == 3


@pytest.mark.parametrize("check", [[], ["NONE"]])
def test_a_task_without_a_health_check_is_not_repeated_on_a_worker_of_0_9(world, check):
    use(world, Worker.V0_9)
    deploy(world, world.spec("web"))
    settings = {"condition": "none", "start_first": True, "action": "continue"}
    spec = with_health_check(world.spec("web", behaviour="aborts", **settings), check)
    assert count_starts(world, spec, 60) == 1


@pytest.mark.parametrize("behaviour", ["crashes", "rejected"])
def test_the_rollback_of_a_broken_job_runs_the_old_one_once_in_each_slot(world, behaviour):
    deploy_job(world, 6, action="rollback")
    broken = world.spec("web", replicas=6, behaviour=behaviour, condition="none", action="rollback")
    count_starts(world, broken, 30)
    runs = [task.slot for task in tasks(world, TaskState.COMPLETE)]
    assert sorted(runs) == sorted([*range(1, 7)] * 2)


def test_a_short_job_that_is_rolled_back_runs_in_each_slot_but_not_twice_in_all(world):
    deploy_job(world, 12, action="rollback")
    before = {task.id for task in tasks(world, TaskState.COMPLETE)}
    job = world.spec("web", replicas=12, behaviour="finishes", condition="none", action="rollback")
    count_starts(world, job, 60)
    runs = [task.slot for task in tasks(world, TaskState.COMPLETE) if task.id not in before]
    assert set(runs) == set(range(1, 13))
    assert len(runs) < 2 * 12


# Completing a rollback


def lose_replica(world):
    deploy(world, world.spec("web", condition="none"))
    world.update("web", lambda spec: scaled(spec, 1))
    end(world, running(world)[0])


def exclude_nodes(world, condition):
    deploy(world, world.spec("web", "global", condition=condition))
    for node in world.store.view.nodes:
        world.set_label(node.id, "no")
    world.update("web", lambda spec: constrained(spec, ["node.labels.ok==yes"]))


WAYS_DOWN = pytest.mark.parametrize(
    ("take_down", "wanted"),
    [
        (lose_replica, 1),
        (lambda world: exclude_nodes(world, "none"), 3),
        (lambda world: exclude_nodes(world, "any"), 3),
    ],
)


@WAYS_DOWN
def test_a_rollback_is_complete_only_when_the_slots_that_it_revives_run(world, take_down, wanted):
    take_down(world)
    world.run(10)
    set_behaviour(world, 0, "listens late")
    roll_back(world)
    seconds_until(world, lambda: status(world) == "rollback_completed")
    assert len(running(world)) == wanted


@WAYS_DOWN
@pytest.mark.parametrize("behaviour", ["rejected", "crashes"])
def test_a_rollback_pauses_if_a_revived_slot_fails(world, take_down, wanted, behaviour):
    take_down(world)
    world.run(10)
    set_behaviour(world, 0, behaviour)
    roll_back(world)
    world.run(3)
    ended = [task for task in tasks(world) if task.status.state > TaskState.RUNNING]
    assert (status(world), len(ended)) == ("rollback_paused", 2 * wanted)


def test_a_revived_slot_that_fails_does_not_keep_others_on_the_bad_version(world):
    deploy(world, world.spec("web", replicas=4, condition="none"))
    world.update("web", lambda _: world.spec("web", replicas=4, parallelism=3, update_delay=60))
    world.run(10)
    (old,) = [task for task in running(world) if task.spec.force_update == 0]
    end(world, old)
    world.run(1)
    roll_back(world)
    world.run(0.05)
    end(world, next(task for task in tasks(world)[::-1] if task.slot == old.slot))
    world.run(60)
    revisions = [task.spec.force_update for task in running(world)]
    assert (status(world), revisions) == ("rollback_paused", [0, 0, 0])
