"""What a daemon's report adds to the status that its keeper has caused."""

from dataclasses import replace

import pytest

from manager.cluster.tasks import has_run, healthy_since
from manager.dispatcher.task_status import after_report, after_stop, as_stored
from manager.rpc.dispatcher import _status_untrusted
from swarm.api.docker.swarmkit import types_pb2
from swarm.keeper_protocol import EXITED, FINISHED
from swarm.model import ContainerStatus, Meta, Task, TaskReason, TaskState, TaskStatus
from swarm.status_messages import reason_of


def status(state, err="", **fields):
    return TaskStatus(state=TaskState[state], err=err, **fields)


SUCCEEDED = status("SHUTDOWN", FINISHED, reason=TaskReason.FINISHED_UNATTENDED)


@pytest.mark.parametrize(
    ("stored", "reported", "result"),
    [
        (status("RUNNING", EXITED), status("COMPLETE"), status("COMPLETE")),
        (status("RUNNING", EXITED), status("RUNNING"), status("RUNNING")),
        (status("SHUTDOWN", EXITED), status("FAILED", "exit 3"), status("FAILED", "exit 3")),
        (status("SHUTDOWN", EXITED), status("COMPLETE"), SUCCEEDED),
        (status("SHUTDOWN", EXITED), status("RUNNING"), None),
        (status("SHUTDOWN", EXITED), status("SHUTDOWN"), None),
        (status("SHUTDOWN", FINISHED), status("SHUTDOWN"), None),
        (status("SHUTDOWN"), status("FAILED", "exit 143"), None),
        (status("SHUTDOWN"), status("COMPLETE"), None),
    ],
)
def test_the_outcome_of_an_exit_is_shown_but_not_that_of_a_stop(stored, reported, result):
    assert after_report(Task(id="t1", status=stored), reported) == result


def test_an_exit_code_makes_a_failure_although_the_daemon_reports_a_shutdown():
    reported = TaskStatus(state=TaskState.SHUTDOWN, container=ContainerStatus(exit_code=3))
    result = after_report(Task(id="t1", status=status("SHUTDOWN", EXITED)), reported)
    assert (result.state, result.err) == (TaskState.FAILED, "task: non-zero exit (3)")
    assert has_run(Task(id="t1", status=result))


@pytest.mark.parametrize(
    ("old", "reason"),
    [
        (status("RUNNING", EXITED), "EXITED_UNATTENDED"),
        (status("SHUTDOWN", FINISHED), "FINISHED_UNATTENDED"),
        (status("FAILED", "dockerexec: unhealthy container", message="starting"), "UNHEALTHY"),
        (status("FAILED", "task: non-zero exit (1)", message="started"), "RUN_FAILED"),
        (status("FAILED", "no such file", message="starting"), "START_FAILED"),
        (status("STARTING", "the check says: unhealthy container"), "NONE"),
        (status("FAILED", "unhealthy container", reason=TaskReason.RUN_FAILED), "RUN_FAILED"),
    ],
)
def test_the_texts_stand_for_a_missing_reason(old, reason):
    assert reason_of(old) is TaskReason[reason]


def store(*reports):
    """Return a task, created at time 100, after reports that are paired with their arrival."""
    task = Task(id="t1", meta=Meta(created_at=100))
    for now, report in reports:
        task = replace(task, status=as_stored(task, after_report(task, report), "m1", now))
    return task


@pytest.mark.parametrize(
    ("timestamp", "healthy_at", "stored"),
    [(9030, 9000, 470), (40, 10, 470), (9000, 9030, 500), (9000, -(10**19), 100)],
)
def test_the_time_of_health_is_stored_on_the_clock_of_the_managers(timestamp, healthy_at, stored):
    report = status("STARTING", timestamp=timestamp, healthy_at=healthy_at)
    assert healthy_since(store((500, report))) == stored


def test_a_task_keeps_the_time_at_which_it_first_became_healthy():
    task = store(
        (200, status("STARTING", timestamp=1)),
        (300, status("STARTING", timestamp=1, healthy_at=1)),
        (400, status("RUNNING", timestamp=7, healthy_at=6)),
        (500, status("FAILED", timestamp=8)),
    )
    assert healthy_since(task) == 300


def test_running_stands_for_healthy_if_the_node_does_not_report_it():
    starting, running = (200, status("STARTING")), (300, status("RUNNING"))
    failed = 400, status("FAILED")
    assert healthy_since(store(starting)) is None
    assert healthy_since(store(starting, failed)) is None
    assert healthy_since(store(starting, running)) == 300
    assert healthy_since(store(starting, running, failed)) == 300
    assert healthy_since(store(starting, (400, status("COMPLETE", run_time=150)))) == 250
    assert after_stop(store(running)).healthy_at == 300


@pytest.mark.parametrize(
    "report",
    [
        status("STARTING", timestamp=9, healthy_at=5),
        status("RUNNING", timestamp=9, healthy_at=5),
        status("FAILED", message="started", healthy_at=5, reason=TaskReason.RUN_FAILED),
    ],
)
def test_a_repeated_report_is_not_stored_again(report):
    assert after_report(store((200, report)), report) is None
    by_old_leader = store((200, replace(report, healthy_at=None, reason=TaskReason.NONE)))
    is_news = report.state is TaskState.STARTING
    assert (after_report(by_old_leader, report) is not None) is is_news


def test_an_unknown_reason_does_not_get_a_report_refused():
    message = types_pb2.TaskStatus(state=TaskState.FAILED, message="started", reason=99)
    assert reason_of(_status_untrusted(message)) is TaskReason.RUN_FAILED


@pytest.mark.parametrize(
    ("stored", "reported", "applied_at"),
    [
        (status("RUNNING", EXITED), status("FAILED", "exit 3"), 10),
        (status("RUNNING", EXITED), status("RUNNING", reason=TaskReason.EXITED_UNATTENDED), 10),
        (status("RUNNING", EXITED), status("RUNNING"), 70),
        (status("RUNNING"), status("FAILED", "exit 3"), 70),
    ],
)
def test_a_late_outcome_keeps_the_time_of_the_exit(stored, reported, applied_at):
    task = Task(id="t1", status=replace(stored, applied_at=10))
    assert as_stored(task, reported, "m1", 70).applied_at == applied_at
