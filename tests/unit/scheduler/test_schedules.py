"""Jobs with a cron expression."""

from dataclasses import replace
from datetime import datetime
from zoneinfo import ZoneInfo, reset_tzpath

import pytest
from support.managers.scheduling.queries import deploy, end, running, seconds_until, tasks
from support.managers.scheduling.queries import status as update_state
from support.managers.scheduling.runs import OFTEN, RARELY
from support.managers.scheduling.services import labelled, make_spec, with_token

from manager.cluster.schedules import MAX_ERROR, RETRY_PAUSE, end_run, next_run, start_run
from manager.cluster.service_spec import check_service_spec
from manager.store import Store
from swarm.contract import (
    PAUSED_LABEL,
    SCHEDULE_LABEL,
    STICKY_LABEL,
    TIMEOUT_LABEL,
    TIMEZONE_LABEL,
)
from swarm.errors import InvalidArgumentError
from swarm.model import JobStatus
from swarm.util.durations import HOUR, SECOND


def job(expression, zone="UTC", mode="job"):
    return labelled(make_spec("web", mode), {SCHEDULE_LABEL: expression, TIMEZONE_LABEL: zone})


def status(world):
    return world.store.view.services.require("web").job_status


def test_a_job_runs_only_at_its_times_or_when_it_is_forced(world):
    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: RARELY}))
    due = status(world).next_execution
    world.update("web", lambda spec: with_token(spec, "new"))
    world.run(10)
    assert not tasks(world)
    seconds_until(world, lambda: status(world).last_result == "completed")
    assert (status(world).last_execution, status(world).next_execution) == (due, due + 300 * SECOND)
    forced = world.spec("web", "job", behaviour="rejected", condition="none")
    deploy(world, labelled(forced, {SCHEDULE_LABEL: RARELY}))
    assert status(world).last_result == "failed: 0 of 1 tasks completed"
    assert status(world).next_execution == due + 300 * SECOND


def test_the_label_can_be_added_and_removed(world):
    spec = world.spec("web", "global job")
    deploy(world, spec)
    deploy(world, labelled(spec, {SCHEDULE_LABEL: RARELY}))
    world.run(10)
    assert (len(tasks(world)), status(world).last_result) == (3, "completed")
    deploy(world, spec)
    assert (len(running(world)), status(world).next_execution) == (3, None)


def test_a_run_that_is_due_waits_for_the_one_before(world):
    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: OFTEN}))
    seconds_until(world, lambda: running(world))
    world.agents.cut_off.add("n1")
    world.run(41)
    assert len(tasks(world)) == 1
    world.reconnect("n1")
    world.run(1)
    assert len(tasks(world)) == 2


@pytest.mark.parametrize("obstacle", ["no room", "failures"])
def test_one_node_does_not_hold_up_a_global_job(world, obstacle):
    if obstacle == "no room":
        deploy(world, world.spec("other", gpus=1))
    deploy(world, labelled(world.spec("web", "global job", gpus=1), {SCHEDULE_LABEL: OFTEN}))
    for _ in range(160):
        world.run(0.5)
        for task in running(world):
            if task.node_id == "n1" and task.id in world.agents.containers:
                end(world, task)
    assert world.checker.counts["scheduled runs"] >= 5
    assert status(world).last_result == "failed: 2 of 3 tasks completed"
    assert obstacle == "failures" or "on n1: no suitable node" in status(world).last_error


@pytest.mark.parametrize("mode", ["job", "global job"])
def test_a_run_that_hangs_is_stopped_and_the_last_success_is_kept(world, mode):
    labels = {SCHEDULE_LABEL: RARELY, TIMEOUT_LABEL: "0.1m2s"}
    deploy(world, labelled(world.spec("web", mode), labels))
    seconds_until(world, lambda: status(world).last_success)
    success = status(world).last_success
    deploy(world, labelled(world.spec("web", mode, behaviour="hangs"), labels))
    world.change_leader()
    world.run(10)
    assert not running(world)
    assert status(world).last_error == "it exceeded its time limit of 0.1m2s"
    assert status(world).last_success == success < status(world).last_finished
    world.agents.is_calm = True
    world.run(300)
    assert (status(world).last_result, status(world).last_error) == ("completed", "")


@pytest.mark.parametrize(
    ("labels", "hours"),
    [
        ({SCHEDULE_LABEL: RARELY}, 24),
        ({SCHEDULE_LABEL: "0 23 */2 * *"}, 48),
        ({SCHEDULE_LABEL: RARELY, TIMEOUT_LABEL: "30h"}, 30),
    ],
)
def test_a_run_that_hangs_does_not_hold_up_the_next_ones_for_ever(world, labels, hours):
    world.checker.check = lambda _: None  # its model of delays needs a steady clock
    deploy(world, labelled(world.spec("web", "job", behaviour="hangs"), labels))
    world.offset += status(world).next_execution - world.now()
    world.run(70)
    (first,) = running(world)
    world.offset += (hours - 1) * HOUR
    world.run(70)
    assert running(world) == [first]
    world.offset += HOUR
    world.run(90)
    (second,) = running(world)
    assert second.id != first.id
    assert status(world).last_result == "failed: 0 of 1 tasks completed"
    assert (TIMEOUT_LABEL in status(world).last_error) == (TIMEOUT_LABEL not in labels)


def test_a_task_that_was_given_up_is_not_revived_by_a_new_schedule(world):
    spec = world.spec("web", "job", 2, behaviour="first crashes")
    deploy(world, labelled(spec, {SCHEDULE_LABEL: OFTEN}))
    seconds_until(world, lambda: any(task.slot == 0 for task in running(world)))
    world.agents.cut_off.add("n1")  # so slot 0 keeps the run going
    world.run(30)
    created = world.checker.counts["tasks created"]
    deploy(world, labelled(spec, {SCHEDULE_LABEL: RARELY}))
    assert (status(world).running, world.checker.counts["tasks created"]) == (True, created)


def test_a_paused_job_runs_only_by_force_and_makes_up_for_nothing(world):
    labels = {SCHEDULE_LABEL: RARELY, PAUSED_LABEL: "yes"}
    deploy(world, labelled(world.spec("web", "job"), labels))
    world.run(700)
    assert (tasks(world), status(world).next_execution) == ([], None)
    deploy(world, labelled(world.spec("web", "job"), labels))
    world.run(600)
    world.update("web", lambda spec: labelled(spec, {PAUSED_LABEL: "no"}))
    world.run(10)
    assert len(tasks(world)) == 1
    world.run(300)
    assert len(tasks(world)) == 2


def test_clients_wait_only_for_a_run_that_they_have_forced(world):
    first, forced = (labelled(world.spec("web", "job"), {SCHEDULE_LABEL: RARELY}) for _ in "12")
    for spec, state in ((first, "completed"), (forced, None), (forced, "completed")):
        deploy(world, spec)
        assert update_state(world) == state


def test_a_long_error_is_cut():
    ended = end_run(JobStatus(), completed=0, total=1, error="x" * 5000, time=1)
    assert len(ended.last_error) == MAX_ERROR


@pytest.mark.parametrize(
    ("name", "hours"),
    [
        ("@hourly", 1),
        ("@daily", 24),
        ("@Midnight", 24),
        ("@weekly", 72),
        ("@monthly", 31 * 24),
        ("@yearly", 365 * 24),
    ],
)
def test_named_schedules(name, hours):
    assert next_run(job(name), 0) == hours * 3600 * SECOND


def test_time_zones_do_not_depend_on_the_host():
    reset_tzpath([])
    ZoneInfo.clear_cache()
    try:
        assert next_run(job("@daily", "US/Pacific"), 0) == 8 * 3600 * SECOND
    finally:
        reset_tzpath()


def test_a_snapshot_keeps_homes_schedules_and_versions_of_configs(world):
    world.put_config("a", b"1")
    deploy(world, labelled(world.spec("db"), {STICKY_LABEL: "true"}))
    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: RARELY}))
    world.put_config("a", b"2")
    world.run(1)
    restored = Store(clock_ns=world.now)
    restored.restore(world.store.index, world.store.snapshot())
    for table in ("clusters", "services", "configs"):
        assert getattr(restored.view, table).all() == getattr(world.store.view, table).all()


def test_one_run_stands_for_all_that_were_missed():
    started = start_run(JobStatus(next_execution=300 * SECOND), job(RARELY), 1000 * SECOND)
    assert (started.running, started.next_execution) == (True, 1200 * SECOND)


def test_a_leader_without_the_time_zone_says_so():
    status = start_run(JobStatus(next_execution=0), job(RARELY, "Mars/Olympus"), 0)
    assert status.last_result.startswith("not started: label overswarm.schedule.timezone")
    assert replace(status, last_result="") == JobStatus(next_execution=RETRY_PAUSE)


@pytest.mark.parametrize(
    ("expression", "after", "wanted"),
    [
        ("30 2 * * *", "2025-03-30T01:00+01:00", "2025-03-30T03:00+02:00"),
        ("30 2 * * *", "2025-10-26T01:00+02:00", "2025-10-26T02:30+02:00"),
        ("30 2 * * *", "2025-10-26T02:30+02:00", "2025-10-27T02:30+01:00"),
        ("30 2 * * *", "2025-10-26T02:10+01:00", "2025-10-27T02:30+01:00"),
        ("30 * * * *", "2025-10-26T02:30+02:00", "2025-10-26T02:30+01:00"),
    ],
)
@pytest.mark.parametrize("seconds", ["", "0 "])
def test_daylight_saving_time(seconds, expression, after, wanted):
    start = int(datetime.fromisoformat(after).timestamp()) * SECOND
    time = next_run(job(seconds + expression, "Europe/Paris"), start) // SECOND
    assert (
        datetime.fromtimestamp(time, ZoneInfo("Europe/Paris")).isoformat(timespec="minutes")
        == wanted
    )


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        (job("61 * * * *"), r"not a cron expression \(bad minute\)"),
        (job("@reboot"), "unknown schedule '@reboot'; use a cron expression or one of @hourly"),
        (labelled(job(RARELY), {TIMEOUT_LABEL: "60"}), "must be a positive duration"),
        (labelled(job(RARELY), {TIMEOUT_LABEL: "0s"}), "must be a positive duration"),
        (job(""), "not a cron expression"),
        (job("1," * 200 + "1 * * * *"), "longer than 256"),
        (job("* * */20 * 1L"), "matches no date"),
        (job(RARELY, "../passwd"), "unknown time zone"),
        (job(RARELY, "Europe"), "unknown time zone"),
        (job(RARELY, mode="replicated"), "only replicated-job and global-job"),
    ],
)
def test_invalid_schedules(spec, error):
    with pytest.raises(InvalidArgumentError, match=error):
        check_service_spec(spec)
