"""The states of Docker's unit in which background work may connect to its socket."""

import pytest

from swarm.docker.activation import Access, access_to


@pytest.mark.parametrize(
    ("state", "began_to_stop", "exited", "expected"),
    [
        pytest.param("inactive", 0, 0, Access.ALLOWED, id="not started since the boot"),
        pytest.param("reloading", 0, 0, Access.ALLOWED, id="reloading"),
        pytest.param("deactivating", 9, 0, Access.STOPPING, id="stopping"),
        pytest.param("inactive", 9, 10, Access.STOPPED, id="stopped"),
        pytest.param("failed", 9, 10, Access.STOPPED, id="killed during a stop"),
        pytest.param("failed", 10, 9, Access.ALLOWED, id="crashed"),
        pytest.param("inactive", 10, 9, Access.STOPPED, id="stopped after a crash"),
    ],
)
def test_access(state, began_to_stop, exited, expected):
    service = {
        "ActiveState": state,
        "ActiveExitTimestampMonotonic": str(began_to_stop),
        "ExecMainExitTimestampMonotonic": str(exited),
        "InactiveEnterTimestampMonotonic": "11" if exited else "0",
    }
    assert access_to(service) is expected


@pytest.mark.parametrize(
    ("step", "pid", "expected"),
    [
        ("start-pre", "0", Access.STARTING),
        ("start", "7", Access.STARTING),
        ("start-post", "7", Access.ALLOWED),
        ("start-post", "0", Access.STARTING),
        ("auto-restart", "0", Access.STARTING),
    ],
)
def test_an_activating_docker_serves_once_it_is_ready(step, pid, expected):
    assert access_to({"ActiveState": "activating", "SubState": step, "MainPID": pid}) is expected
