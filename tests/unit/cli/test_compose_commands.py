"""The rows of ``swarm compose ps``, and the errors for what only Docker Compose has."""

from __future__ import annotations

import re

import pytest

from swarm.errors import NotFoundError
from swarmctl.cli.compose.listing import _count_states, _row, _with_idle_services
from swarmctl.cli.compose.project import select_services
from swarmctl.cli.compose.tasks import Replica
from swarmctl.cli.main import invoke
from swarmctl.cli.printing.fitting import fit_terminal

TIME = "2001-01-01T00:00:00Z"


def replica(state, *, mode="Replicated", slot=1, node="ready", check=None, **status):
    task = {
        "ID": "t",
        "Slot": slot,
        "CreatedAt": TIME,
        "Spec": {"ContainerSpec": {"Healthcheck": {"Test": check}}},
        "Status": {"State": state, "Timestamp": TIME, **status},
    }
    service = {"Spec": {"Mode": {mode: {}}}, "Endpoint": {}}
    host = {"Description": {"Hostname": "w1"}, "Status": {"State": node}}
    return Replica(task, "web", service, host)


@pytest.mark.parametrize(
    ("item", "state", "status"),
    [
        (replica("running"), "running", r"Up \d+ years"),
        (replica("running", check=["NONE"]), "running", r"Up \d+ years"),
        (replica("running", check=["CMD", "true"]), "running", r"Up .* \(healthy\)"),
        (replica("starting"), "running", r"Up \d+ years"),
        (replica("starting", check=["CMD", "true"]), "running", r"Up .* \(health: starting\)"),
        (replica("running", node="down"), "unknown", r"Unknown \(node unreachable\)"),
        (replica("pending", Err="no suitable node"), "created", "Pending: no suitable node"),
        (replica("rejected", Err="no such image"), "exited", "Rejected: no such image"),
        (
            replica("failed", ContainerStatus={"ContainerID": "c", "ExitCode": 3}),
            "exited",
            r"Exited \(3\) .* ago",
        ),
    ],
)
def test_states(item, state, status):
    row = _row("shop", item, no_trunc=False)
    assert row["State"] == state
    assert re.fullmatch(status, row["Status"])


@pytest.mark.parametrize(
    ("fields", "state", "status"),
    [
        ({"DesiredState": "shutdown"}, "exited", "Never started"),
        ({"DesiredState": "running"}, "created", "Pending"),
        ({"DesiredState": "shutdown", "NodeID": "n"}, "created", "Pending"),
    ],
)
def test_a_task_that_is_stopped_before_it_has_a_node_is_over(fields, state, status):
    item = replica("pending")
    item.task |= fields
    row = _row("shop", item, no_trunc=False)
    assert (row["State"], row["Status"]) == (state, status)


def test_replicas_count_from_one_or_are_named_after_their_node():
    names = [replica("running", mode=mode, slot=0).name for mode in ("ReplicatedJob", "Global")]
    assert names == ["web-1", "web-w1"]


def test_a_replica_counts_once():
    tasks = [replica("ready"), replica("running"), replica("failed"), replica("failed", slot=2)]
    assert _count_states(tasks) == {"running": 1, "exited": 1}


def test_a_service_without_a_task_has_a_row():
    services = {"a": {"Stopped": True}, "b": {}, "c": {}, "web": {}}
    rows = _with_idle_services([{"Service": "b", "Status": "Up"}], services, [replica("rejected")])
    assert [row["Status"] for row in rows] == ["Stopped", "Up", "No task", "Rejected"]


@pytest.mark.parametrize(
    ("name", "advice"), [("wbe", "did you mean web?"), ("x", "choose from a, b")]
)
def test_an_unknown_service_gets_a_suggestion(name, advice):
    services = {key: {"Spec": {"Name": f"shop_{key}"}} for key in [*"abcde", "web"]}
    with pytest.raises(NotFoundError, match=re.escape(advice)):
        select_services(services, [name])


def test_only_a_terminal_gets_wrapped_cells(monkeypatch):
    rows, columns = [{"a": "short", "b": "Up 3 days\n(healthy)"}], {"a": "A", "b": "B"}
    monkeypatch.setenv("COLUMNS", "22")
    monkeypatch.setattr("sys.stdout.isatty", lambda: False)
    assert fit_terminal(rows, columns) == rows
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert fit_terminal(rows, columns) == [
        {"a": "short", "b": "Up 3"},
        {"a": "", "b": "days?(healthy)"},
    ]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("build", "use 'docker compose build'"),
        ("--dry-run up", "put it after 'up'"),
        ("up --scale web=2", "has no --scale: set deploy.replicas"),
        ("up -d web", "omit web"),
        ("up --build --no-build", "omit one"),
        ("run -p 80:80 web", "gets no traffic"),
        ("logs --index 1", "exactly one service"),
        ("ls --filter name=(", "--filter"),
        ("ps --absent", "No such option"),
    ],
)
def test_a_refusal_is_one_line_with_advice_and_status_1(capsys, line, advice):
    assert invoke(["--host", "unix:///nowhere/swarm.sock", "compose", *line.split()]) == 1
    (error,) = capsys.readouterr().err.splitlines()
    assert advice in error
