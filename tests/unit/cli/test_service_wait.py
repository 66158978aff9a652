"""When ``--detach=false`` considers a service converged."""

import pytest

from swarm.errors import PreconditionError
from swarmctl.cli.services.wait import progress


def service(desired, mode=None, update=None, completed=0):
    return {
        "Spec": {"Mode": mode or {"Replicated": {}}},
        "ServiceStatus": {"DesiredTasks": desired, "CompletedTasks": completed},
        "UpdateStatus": update and {"State": update, "Message": "task x failed"},
    }


def tasks(*states):
    return [
        {"ID": str(number), "NodeID": str(number), "Status": {"State": state}}
        for number, state in enumerate(states)
    ]


@pytest.mark.parametrize(
    ("current", "states", "is_done"),
    [
        (service(2), ["running", "starting"], False),
        (service(2), ["running", "running", "shutdown"], True),
        (service(0), ["running"], False),
        (service(0), [], True),
        (service(1, update="updating"), ["running"], False),
        (service(1, update="completed"), ["running"], True),
        (service(0, {"Global": {}}), [], False),
        (service(1, {"ReplicatedJob": {"TotalCompletions": 2}}, completed=1), ["running"], False),
        (service(0, {"ReplicatedJob": {"TotalCompletions": 2}}, completed=2), [], True),
        (service(2, {"GlobalJob": {}}, completed=1), ["complete", "running"], False),
        (service(2, {"GlobalJob": {}}, completed=2), ["complete", "complete"], True),
    ],
)
def test_convergence(current, states, is_done):
    assert progress(current, tasks(*states)).is_done is is_done


@pytest.mark.parametrize("state", ["paused", "rollback_paused", "rollback_completed"])
def test_a_failed_update_is_an_error(state):
    with pytest.raises(PreconditionError, match="task x failed"):
        progress(service(1, update=state), tasks("running"))


def test_a_requested_rollback_is_a_success():
    assert progress(
        service(1, update="rollback_completed"), tasks("running"), is_rollback=True
    ).is_done


def test_a_task_on_a_node_that_is_down_does_not_count():
    current = service(2, update="updating")
    current["ServiceStatus"]["RunningTasks"] = 1
    current["UpdateStatus"]["Message"] = "update in progress; waiting for db.2"
    text = progress(current, tasks("running", "running")).text
    assert text == "1 of 2 tasks running (waiting for db.2)"
