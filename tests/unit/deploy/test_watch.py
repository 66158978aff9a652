"""A deployment succeeds only if the new version keeps running."""

import pytest

from swarm.errors import PreconditionError
from swarmctl.cli.deploy.watch import MAX_FAILURES, STALL_SECONDS, Watch

SPEC = {"Labels": {}, "Mode": {"Replicated": {"Replicas": 1}}}
JOB = {"Labels": {}, "Mode": {"ReplicatedJob": {"TotalCompletions": 1}}}


def service(spec=SPEC, update=None):
    counts = {"DesiredTasks": 1, "RunningTasks": 1, "CompletedTasks": 0}
    status = {"State": update} if update else {}
    return {"ID": "web", "Spec": spec, "ServiceStatus": counts, "UpdateStatus": status}


def task(name, state):
    return {"ID": name, "Slot": 1, "DesiredState": "running", "Status": {"State": state}}


def test_a_crash_restarts_the_monitoring_period():
    watch = Watch(service(), [], is_settled=False)
    first = [task("a", "running")]
    second = [task("a", "failed"), task("b", "running")]
    for now, tasks, is_done in [(0, first, False), (6, second, False), (11, second, True)]:
        watch.observe(service(), tasks, tasks, now)
        assert (watch.is_ready, watch.is_done) == (True, is_done)


def test_an_old_task_that_still_runs_is_no_success():
    old = [task("old", "running")]
    watch = Watch(service(), old, is_settled=True)
    watch.observe(service(update="completed"), [], old, 100)
    assert not watch.is_ready


@pytest.mark.parametrize("state", ["failed", "rejected", "complete"])
def test_only_new_failures_count(state):
    tasks = [task(str(number), state) for number in range(MAX_FAILURES)]
    Watch(service(), tasks, is_settled=False).observe(service(), tasks, tasks, 0)
    with pytest.raises(PreconditionError, match="has stopped"):
        Watch(service(), [], is_settled=False).observe(service(), tasks, tasks, 0)


@pytest.mark.parametrize(
    ("update", "message"), [("rollback_completed", "rolled back"), (None, "something else")]
)
def test_another_spec_is_a_failure_although_it_runs(update, message):
    old = [task("old", "running")]
    watch = Watch(service(), old, is_settled=True)
    other = service(SPEC | {"Labels": {"version": "1"}}, update)
    with pytest.raises(PreconditionError, match=message):
        watch.observe(other, old, [*old, task("new", "failed")], 0)
    assert watch.suspect["ID"] == "new"


def test_a_job_fails_once_no_retry_is_left():
    watch = Watch(service(JOB), [], is_settled=False)
    retrying = [task("a", "failed"), task("b", "ready")]
    failed = [task("a", "failed"), task("b", "failed")]
    for now, tasks in [(0, retrying), (60, retrying), (61, failed)]:
        watch.observe(service(JOB), tasks, tasks, now)
    with pytest.raises(PreconditionError, match="the job failed"):
        watch.observe(service(JOB), failed, failed, 61 + STALL_SECONDS)
