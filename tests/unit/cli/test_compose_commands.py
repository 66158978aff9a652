"""The rows of ``swarm compose ps``, and the errors for what only Docker Compose has."""

from __future__ import annotations

import re

import pytest

from swarm.errors import NotFoundError
from swarmctl.cli.compose.listing import _count_states, _print_table, _row, _with_idle_services
from swarmctl.cli.compose.project import select_services
from swarmctl.cli.compose.tasks import Replica
from swarmctl.cli.main import invoke
from swarmctl.cli.printing.fitting import fit_table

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


@pytest.mark.parametrize(
    ("is_terminal", "no_trunc", "is_wrapped"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
def test_only_a_terminal_gets_wrapped_cells(monkeypatch, capsys, is_terminal, no_trunc, is_wrapped):
    row = {"Replica": "a-long-service-12", "Node": "w1", "Status": "Up 3 days (healthy)"}
    monkeypatch.setenv("COLUMNS", "55")
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    _print_table([row | {"Release": 7, "Ports": ""}], no_trunc=no_trunc)
    wrapped = [
        "NAME                NODE   STATUS       RELEASE   PORTS",
        "a-long-service-12   w1     Up 3 days    7",
        "                           (healthy)",
    ]
    plain = [
        "NAME                NODE   STATUS                RELEASE   PORTS",
        "a-long-service-12   w1     Up 3 days (healthy)   7",
    ]
    assert capsys.readouterr().out.splitlines() == (wrapped if is_wrapped else plain)


def test_cells_stay_text_and_wide_characters_align():
    rows = [{"a": "\u6771\u4eac", "b": "[/b] [red]x :smile:"}, {"a": "x", "b": "\x1b[2J\n"}]
    assert fit_table(rows, {"a": "A", "b": "B"}, 80, names=()) == [
        "A      B",
        "\u6771\u4eac   [/b] [red]x :smile:",
        "x      ?[2J?",
    ]


def test_a_name_that_leaves_no_room_is_wrapped_and_nothing_is_lost():
    lines = fit_table([{"a": "x" * 30, "b": "y" * 12}], {"a": "A", "b": "B"}, 30, names=["a"])
    assert max(map(len, lines)) <= 30
    assert ["".join(lines).count(letter) for letter in "xy"] == [30, 12]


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
