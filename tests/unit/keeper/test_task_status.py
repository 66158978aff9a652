"""What a daemon's report adds to the status that its keeper has caused."""

import pytest

from manager.cluster.tasks import has_run
from manager.dispatcher.task_status import FINISHED, after_report
from swarm.keeper_protocol import EXITED
from swarm.model import ContainerStatus, Task, TaskState, TaskStatus


def status(state, err=""):
    return TaskStatus(state=TaskState[state], err=err)


@pytest.mark.parametrize(
    ("stored", "reported", "result"),
    [
        (status("RUNNING", EXITED), status("COMPLETE"), status("COMPLETE")),
        (status("RUNNING", EXITED), status("RUNNING"), status("RUNNING")),
        (status("SHUTDOWN", EXITED), status("FAILED", "exit 3"), status("FAILED", "exit 3")),
        (status("SHUTDOWN", EXITED), status("COMPLETE"), status("SHUTDOWN", FINISHED)),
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
