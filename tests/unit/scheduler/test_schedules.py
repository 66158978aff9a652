"""Jobs with a cron expression."""

from dataclasses import replace
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from support.managers.scheduling.queries import deploy, running, seconds_until, tasks
from support.managers.scheduling.runs import OFTEN, RARELY
from support.managers.scheduling.services import SECOND, labelled, make_spec, with_token

from manager.cluster.schedules import RETRY_PAUSE, next_run, start_run
from manager.cluster.service_spec import check_service_spec
from manager.store import Store
from swarm.contract import SCHEDULE_LABEL, STICKY_LABEL, TIMEZONE_LABEL
from swarm.errors import InvalidArgumentError
from swarm.model import JobStatus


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


def test_a_snapshot_keeps_what_the_previous_release_does_not_know(world):
    world.put_config("a", b"1")
    deploy(world, labelled(world.spec("db"), {STICKY_LABEL: "true"}))
    deploy(world, labelled(world.spec("web", "job"), {SCHEDULE_LABEL: RARELY}))
    world.put_config("a", b"2")
    world.run(1)
    restored = Store(clock_ns=world.now)
    restored.restore(world.store.index, world.store.snapshot())
    assert restored.view.has_used_scheduling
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
def test_daylight_saving_time(expression, after, wanted):
    start = int(datetime.fromisoformat(after).timestamp()) * SECOND
    time = next_run(job(expression, "Europe/Paris"), start) // SECOND
    assert (
        datetime.fromtimestamp(time, ZoneInfo("Europe/Paris")).isoformat(timespec="minutes")
        == wanted
    )


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        (job("61 * * * *"), r"not a cron expression \(bad minute\)"),
        (job(""), "not a cron expression"),
        (job("1," * 200 + "1 * * * *"), "longer than 256"),
        (job("* * */20 * 1L"), "matches no date"),
        (job(RARELY, "../passwd"), "unknown time zone"),
        (job(RARELY, "Europe"), "unknown time zone"),
        (job(RARELY, mode="replicated"), "only jobs"),
    ],
)
def test_invalid_schedules(spec, error):
    with pytest.raises(InvalidArgumentError, match=error):
        check_service_spec(spec)
