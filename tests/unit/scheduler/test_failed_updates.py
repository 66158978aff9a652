"""Which version runs after new tasks were rejected or have exited, and what users are told."""

from dataclasses import replace

import pytest
from support.managers.scheduling.clients import findings, poll, reported
from support.managers.scheduling.queries import deploy, end, running, seconds_until, status, tasks
from support.managers.scheduling.services import constrained, scaled, with_health_check

from manager.cluster.service_status import is_up_to_date
from manager.cluster.services import roll_back_service
from manager.scheduler.old_version import MAX_ERROR_LENGTH, PROGRESS_TIMEOUT
from swarm.errors import PreconditionError
from swarm.model import NodeAvailability, TaskState
from swarm.util.durations import SECOND
from swarmctl.cli.services.rollouts import describe_progress, has_converged

BOTH_MODES = pytest.mark.parametrize("mode", ["replicated", "global"])
BOTH_ORDERS = pytest.mark.parametrize("start_first", [False, True])


def revisions(world):
    return sorted(task.spec.force_update for task in running(world))


def message(world):
    return world.store.view.services.require("web").update_status.message


def wait(world, seconds=120):
    return poll(world, lambda: has_converged(reported(world), is_rollback=False), seconds)


def started(world, revision):
    """Return the slots in which a revision's program was started, once for each start."""
    ran = [task for task in tasks(world) if task.id in world.agents.started]
    return [task.slot or task.node_id for task in ran if task.spec.force_update == revision]


@BOTH_ORDERS
@pytest.mark.parametrize(
    ("mode", "replicas", "parallelism", "expected"),
    [("replicated", 1, 1, [1]), ("replicated", 3, 1, [0, 0, 1]), ("global", 3, 0, [0, 0, 1])],
)
def test_a_pause_lets_only_the_slots_go_on_that_have_begun(
    world, start_first, mode, replicas, parallelism, expected
):
    deploy(world, world.spec("web", mode, replicas))
    settings = {"parallelism": parallelism, "start_first": start_first}
    deploy(world, world.spec("web", mode, replicas, behaviour="only on n2", **settings))
    world.run(60)
    assert (status(world), revisions(world)) == ("paused", expected)
    text = "an old version still runs in 2 tasks: a new task was rejected"
    assert (text in findings(world)["update-paused"].text) is (0 in expected)


@BOTH_MODES
@pytest.mark.parametrize(
    ("settings", "state", "runs"),
    [
        ({}, "paused", 3),
        ({"start_first": True}, "paused", 3),
        ({"condition": "on_failure"}, "paused", 3),
        ({"condition": "any", "delay": 3600}, "paused", 3),
        ({"behaviour": "aborts"}, "paused", 3),
        ({"behaviour": "exits", "update_delay": 4}, "paused", 3),
        ({"monitor": 1}, "completed", 3),
        ({"monitor": 1, "action": "rollback"}, "completed", 3),
        ({"update_delay": 5}, "paused", 1),
    ],
)
def test_a_forced_update_runs_a_short_program_once_in_each_slot(world, mode, settings, state, runs):
    for _ in range(2):
        job = {"behaviour": "finishes", "condition": "none"} | settings
        deploy(world, world.spec("web", mode, 3, **job))
        world.run(2)
        world.change_leader()
        world.run(30)
    slots = started(world, 1)
    assert (status(world), len(slots), len(set(slots))) == (state, runs, runs)


@pytest.mark.parametrize("behaviour", ["finishes", "aborts"])
def test_the_advice_for_a_pause_allows_for_a_program_that_is_meant_to_finish(world, behaviour):
    for _ in range(2):
        deploy(world, world.spec("web", behaviour=behaviour, condition="none"))
        world.run(20)
    assert ("meant to finish" in findings(world)["update-paused"].fix) is (behaviour == "finishes")


def test_a_failure_counts_although_another_task_of_the_last_batch_starts_slowly(world):
    deploy(world, world.spec("web", "global"))
    world.agents.cut_off.add("n2")  # It reports nothing, as during a long pull.
    deploy(world, world.spec("web", "global", behaviour="only on n2", parallelism=0, monitor=3))
    world.run(10)
    world.agents.reconnect("n2")
    world.run(10)
    assert (status(world), revisions(world)) == ("paused", [0, 0, 1])


def test_a_rejected_job_pauses_at_its_first_slot(world):
    for behaviour in ("finishes", "rejected"):
        deploy(world, world.spec("web", replicas=3, behaviour=behaviour, condition="none"))
        world.run(20)
    assert (status(world), len(tasks(world, TaskState.REJECTED))) == ("paused", 1)


@BOTH_ORDERS
@pytest.mark.parametrize("behaviour", ["finishes", "aborts"])
def test_a_release_that_exits_early_stops_at_most_one_replica(world, start_first, behaviour):
    deploy(world, world.spec("web", replicas=3))
    deploy(world, world.spec("web", replicas=3, behaviour=behaviour, start_first=start_first))
    world.run(30)
    assert (status(world), len(running(world))) == ("paused", 3 if start_first else 2)


@BOTH_ORDERS
@pytest.mark.parametrize(("milliseconds", "state"), [(2000, "completed"), (900, "paused")])
def test_a_success_after_the_monitoring_period_replaces_the_old_version(
    world, monkeypatch, start_first, milliseconds, state
):
    monkeypatch.setattr("support.managers.scheduling.agents.SHORT_RUN", milliseconds)
    deploy(world, world.spec("web", replicas=2))
    settings = {"behaviour": "finishes", "monitor": 0, "start_first": start_first}
    deploy(world, world.spec("web", replicas=2, **settings))
    world.run(30)
    assert (status(world), bool(running(world))) == (state, state == "paused")


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"behaviour": "rejected"}, "was rejected"),
        ({"behaviour": "rejected", "condition": "none"}, "was rejected"),
        ({"behaviour": "rejected", "action": "pause", "ratio": 1}, "was rejected"),
        ({"behaviour": "aborts", "start_first": True, "delay": 0}, "has failed"),
        ({"behaviour": "finishes", "start_first": True}, "has exited with status 0"),
    ],
)
def test_a_completed_update_names_the_old_version_until_it_is_gone(world, settings, cause):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, **{"action": "continue"} | settings))
    seconds_until(world, lambda: status(world) == "completed")
    text = f"an old version still runs in 2 tasks: a new task {cause}"
    assert message(world) == f"update completed; {text}"
    assert findings(world)["old-version"].text == f"web is not up to date: {text}"
    assert "0 of 2 tasks running (an old version still runs in 2" in describe_progress(
        reported(world)
    )
    with pytest.raises(PreconditionError, match=text):
        wait(world)
    world.agents.is_calm = True
    if settings.get("condition") == "none":
        world.update("web", lambda spec: spec)  # the doctor's advice
    world.run(70)
    assert (message(world), revisions(world), findings(world)) == ("update completed", [1, 1], {})


@BOTH_MODES
@pytest.mark.parametrize("limit", [{"condition": "none"}, {"attempts": 1}])
@pytest.mark.parametrize(
    ("settings", "check", "revision"),
    [
        ({}, [], 1),
        ({"action": "pause", "ratio": 1}, [], 1),
        ({"behaviour": "never healthy"}, ["CMD", "check"], 1),
        ({"behaviour": "never healthy"}, [], 1),  # the image has the health check
        ({"behaviour": "aborts"}, [], 0),
        ({"action": "pause"}, [], 0),
        ({"start_first": False}, [], 0),
    ],
)
def test_a_tolerant_start_first_update_tries_beyond_the_restart_limit(
    world, mode, limit, settings, check, revision
):
    deploy(world, world.spec("web", mode, 3))
    tolerant = {"behaviour": "rejected", "start_first": True, "action": "continue"}
    spec = world.spec("web", mode, 3, **tolerant | limit | settings)
    deploy(world, with_health_check(spec, check))
    world.run(40)
    assert revisions(world) == [0] * 3
    world.agents.is_calm = True
    world.run(70)
    assert revisions(world) == [revision] * 3


@pytest.mark.parametrize("loss", ["down", "drained"])
@pytest.mark.parametrize(
    ("behaviour", "outcome"), [("slow", ("completed", [1])), ("listens late", ("paused", [0]))]
)
def test_a_start_first_update_replaces_a_lost_task_unless_that_was_healthy(
    world, loss, behaviour, outcome
):
    deploy(world, world.spec("web"))
    world.set_availability(running(world)[0].node_id, NodeAvailability.PAUSE)
    deploy(world, world.spec("web", behaviour=behaviour, start_first=True, condition="none"))
    _, new = tasks(world)
    if loss == "down":
        world.cut_off(new.node_id)
    else:
        world.set_availability(new.node_id, NodeAvailability.DRAIN)
    world.run(90)
    assert (status(world), revisions(world)) == outcome
    assert ("an old version still runs" in message(world)) is (status(world) == "paused")


def test_new_constraints_that_a_lost_task_meets_do_not_lift_the_restart_limit(world):
    world.set_availability("n1", NodeAvailability.PAUSE)
    world.set_availability("n3", NodeAvailability.PAUSE)
    deploy(world, world.spec("web", behaviour="only on n2", start_first=True, attempts=1))
    world.set_availability("n1", NodeAvailability.ACTIVE)
    world.update("web", lambda spec: constrained(spec, ["node.labels.ok==yes"]))
    world.cut_off("n2")
    world.run(60)
    attempts = tasks(world, TaskState.REJECTED)
    world.run(120)
    assert attempts
    assert tasks(world, TaskState.REJECTED) == attempts


def lose_nodes(world, **settings):
    deploy(world, world.spec("web", "global", **settings))
    for node in world.store.view.nodes:
        world.set_label(node.id, "no")
    world.update("web", lambda spec: constrained(spec, ["node.labels.ok==yes"]))
    world.run(10)
    waiting = "update in progress; waiting for a node that may run it"
    assert (status(world), message(world)) == ("updating", waiting)


def test_the_update_of_a_global_service_is_complete_only_once_a_node_runs_it(world):
    lose_nodes(world)
    world.set_label("n1", "yes")
    world.run(10)
    assert (message(world), len(revisions(world))) == ("update completed", 1)


def test_a_rollback_restores_a_global_service_that_had_lost_its_nodes(world):
    lose_nodes(world, condition="none")
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(10)
    assert (message(world), revisions(world)) == ("rollback completed", [0, 0, 0])


@pytest.mark.parametrize(("state", "count"), [(TaskState.FAILED, 1), (TaskState.COMPLETE, 0)])
def test_a_rollback_revives_a_slot_unless_it_has_succeeded(world, state, count):
    deploy(world, world.spec("web", condition="none"))
    world.update("web", lambda spec: scaled(spec, 1))
    end(world, running(world)[0], state)
    world.run(10)
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(10)
    assert (status(world), len(running(world))) == ("rollback_completed", count)


@BOTH_MODES
@BOTH_ORDERS
@pytest.mark.parametrize("behaviour", ["aborts", "rejected", "never healthy", "fails to start"])
def test_an_automatic_rollback_does_not_wait_for_the_restart_delay(
    world, mode, start_first, behaviour
):
    deploy(world, world.spec("web", mode, 3, delay=200))
    settings = {"action": "rollback", "delay": 200, "start_first": start_first}
    deploy(world, world.spec("web", mode, 3, behaviour=behaviour, **settings))
    world.run(2)
    world.change_leader()
    world.run(70)
    assert (status(world), revisions(world)) == ("rollback_completed", [0, 0, 0])


def test_the_old_task_does_not_push_a_rejection_out_of_the_history(world):
    deploy(world, world.spec("web"))
    world.agents.cut_off.add("n2")
    deploy(world, world.spec("web", behaviour="only on n2", attempts=1))
    world.run(10)
    assert len(tasks(world)) == 3
    assert message(world).endswith("a new task was rejected")
    world.agents.reconnect("n2")
    world.run(10)
    assert len(tasks(world)) == 2


def test_the_cause_quotes_the_beginning_of_the_error(world):
    deploy(world, world.spec("web"))
    deploy(world, world.spec("web", behaviour="rejected"))
    (task,) = tasks(world, TaskState.REJECTED)
    world.call(lambda tx: tx.update(replace(task, status=replace(task.status, err="x" * 999))))
    assert reported(world).old_version.text.endswith(f" ({'x' * MAX_ERROR_LENGTH})")


def test_a_command_waits_for_a_slow_second_attempt(world):
    deploy(world, world.spec("web"))
    world.agents.cut_off.add("n2")  # It reports nothing, as during a long pull.
    deploy(world, world.spec("web", behaviour="only on n2", action="continue"))
    assert not wait(world, 2 * PROGRESS_TIMEOUT // SECOND)
    world.agents.reconnect("n2")
    assert wait(world)


@pytest.mark.parametrize("behaviour", ["rejected", "aborts"])
def test_a_command_waits_for_four_attempts_despite_a_long_restart_delay(world, behaviour):
    deploy(world, world.spec("web"))
    settings = {"action": "continue", "start_first": True, "delay": 60}
    deploy(world, world.spec("web", behaviour=behaviour, **settings))
    world.run(170)
    assert not wait(world, 1)
    with pytest.raises(PreconditionError, match="makes no progress; an old version"):
        wait(world, 30)


@pytest.mark.parametrize(
    ("mode", "cause"), [("replicated", "no suitable node"), ("global", "node n1 is paused")]
)
def test_a_command_waits_until_a_node_takes_the_new_task(world, mode, cause):
    deploy(world, world.spec("web", mode))
    for node in world.store.view.nodes:
        world.set_availability(node.id, NodeAvailability.PAUSE)
    world.update("web", lambda _: world.spec("web", mode))
    world.run(2 * PROGRESS_TIMEOUT // SECOND)
    assert not wait(world, 1)
    assert cause in reported(world).old_version.text
    assert cause in message(world)
    for node in world.store.view.nodes:
        world.set_availability(node.id, NodeAvailability.ACTIVE)
    assert wait(world)


def test_an_update_that_advances_names_no_old_version(world):
    deploy(world, world.spec("web", replicas=2))
    deploy(world, world.spec("web", replicas=2, behaviour="slow", update_delay=50))
    assert not poll(world, lambda: reported(world).old_version, 70)


@pytest.mark.parametrize(
    ("change", "is_awaited"),
    [
        (lambda world: world.cut_off("n3"), False),
        (lambda world: world.lose_with_others("n3"), False),
        (lambda world: world.set_availability("n3", NodeAvailability.DRAIN), False),
        (lambda world: world.set_label("n3", "no"), False),
        (lambda world: world.set_availability("n3", NodeAvailability.PAUSE), True),
        (lambda world: world.stop_daemon("n3", grace=300), True),
    ],
)
def test_docker_awaits_only_the_nodes_that_run_a_global_service(world, change, is_awaited):
    deploy(world, world.spec("web", "global", constraints=["node.labels.ok==yes"]))
    change(world)
    world.run(10)
    nodes = {task.node_id for task in tasks(world) if is_up_to_date(world.store.view, task)}
    assert nodes == ({"n1", "n2", "n3"} if is_awaited else {"n1", "n2"})


@pytest.mark.parametrize(
    ("behaviour", "settings", "attempts"),
    [
        ("aborts", {"condition": "none", "start_first": True}, 1),
        ("aborts", {"attempts": 1, "delay": 30, "start_first": True}, 2),
        ("rejected", {"condition": "none"}, 1),
        ("rejected", {"attempts": 1}, 2),
    ],
)
def test_the_return_of_an_old_task_gives_a_failed_update_no_extra_attempt(
    world, behaviour, settings, attempts
):
    deploy(world, world.spec("web"))
    (old,) = running(world)
    others = {"n1", "n2", "n3"} - {old.node_id}
    for node_id in sorted(others):  # The old task is kept while nothing can replace it.
        world.set_availability(node_id, NodeAvailability.PAUSE)
    world.cut_off(old.node_id)
    world.run(10)
    deploy(world, world.spec("web", behaviour=behaviour, action="continue", **settings))
    world.set_availability(min(others), NodeAvailability.ACTIVE)
    world.run(8)
    world.reconnect(old.node_id)
    world.run(120)
    new = [task for task in tasks(world) if task.spec.force_update != old.spec.force_update]
    assert len(new) == attempts
