"""The doctor's text output: its sections, its summary and its line breaks."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

import click
import pytest

from swarm.reports.facts import Facts, HostCheck, NodeFacts
from swarm.reports.problems import Problem
from swarmctl.diagnose.check import NO_ACCESS, Check, failed, note, passed, unknown, warning
from swarmctl.diagnose.health.cluster import judge_cluster
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.other_hosts import judge_other_hosts
from swarmctl.diagnose.nodes import Answer
from swarmctl.diagnose.output import as_json, print_fix, print_report
from swarmctl.text import printable

FINE = passed("clock", "fine")


@pytest.fixture
def printed(capsys):
    def lines(*checks, **options):
        print_report(checks, **options)
        return capsys.readouterr().out.splitlines()

    return lines


def test_advice_and_warnings_stand_apart_and_the_failures_come_last(printed) -> None:
    checks = (
        note("autolock", "keys", "lock"),
        failed("overlay", "effect", "wait"),
        warning("jobs", "late", "look"),
        failed("tunnels", "cause", "open"),
        unknown("names", "skipped"),
        FINE,
    )
    assert printed(*checks, remark="A remark.") == [
        *("✗ overlay   effect", "            Fix: wait"),
        *("✗ tunnels   cause", "            Fix: open"),
        *("? names     skipped", "✓ clock     fine"),
        *("", "Advice:", "! autolock  keys", "            Fix: lock"),
        *("", "Warnings:", "! jobs      late", "            Fix: look"),
        *("", "A remark."),
        *("", "Summary: 2 failed, 1 warning, 1 with advice, 1 not tested"),
        *("✗ tunnels   cause", "            Fix: open", "✗ overlay   effect"),
    ]


def test_causes_precede_outages_and_those_precede_threats(printed) -> None:
    names = ["cluster", "daemon", "nodes", "tunnels", "tasks", "published", "disk"]
    lines = printed(*(failed(name, "broken", "") for name in reversed(names)))
    assert [line.split()[1] for line in lines[-len(names) :]] == names


@pytest.mark.parametrize(
    ("check", "summary"),
    [
        (FINE, "all checks passed"),
        (unknown("kernel", "no root"), "nothing failed; 1 not tested"),
        (note("autolock", "keys", "lock"), "nothing failed; 1 with advice"),
        (
            replace(unknown("daemon", "denied"), fault=NO_ACCESS),
            "1 not tested; the swarm was not checked",
        ),
    ],
)
def test_a_summary_without_failures_claims_only_what_was_tested(printed, check, summary) -> None:
    assert printed(check, FINE)[-1] == f"Summary: {summary}"


def test_output_is_wrapped_only_on_a_terminal(printed, monkeypatch) -> None:
    check = failed("tasks", "word " * 40 + "end", "cure " * 40 + "end")
    monkeypatch.setenv("COLUMNS", "60")
    assert printed(check)[0].endswith("end")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    lines = list(map(click.unstyle, printed(check)))
    assert max(map(len, lines)) in range(56, 61)
    assert lines[1].startswith(" " * 9 + "word")
    assert lines[-1].startswith(" " * 14 + "cure")


@pytest.fixture
def on_terminal(capsys, monkeypatch):
    """Return the lines of a check's remedy on a terminal with 40 columns."""

    def lines(check):
        monkeypatch.setenv("COLUMNS", "40")
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        print_fix(check)
        return click.unstyle(capsys.readouterr().out).splitlines()

    return lines


REMOVE = "swarm node rm a-node-with-a-rather-long-name"
ALLOW = "swarm service update --allow-add '80 from (a|b)' shop_db"


@pytest.mark.parametrize(
    ("fix", "commands", "lines"),
    [
        (ALLOW, [ALLOW], [ALLOW]),
        (f"on w1: {ALLOW}", [ALLOW], ["on w1:", f"  {ALLOW}"]),
        (
            f"if the nodes' clocks work and it will not return, run '{REMOVE}', and wait",
            [REMOVE],
            ["if the nodes' clocks work and it", "will not return, run", f"  {REMOVE}", "and wait"],
        ),
        (
            f"run '{REMOVE} && {ALLOW}' or '{REMOVE}'",
            [REMOVE, f"{REMOVE} && {ALLOW}"],
            ["run", f"  {REMOVE} && {ALLOW}", "or", f"  {REMOVE}"],
        ),
        ("run: echo \x1b[2J", ["echo \x1b[2J"], ["run:", "  " + printable("echo \x1b[2J")]),
        ("no command", ["", REMOVE], ["no command"]),
        ("use --opt=" + "long-" * 9, [], ["use", "--opt=" + "long-" * 9]),
    ],
)
def test_each_command_gets_one_line(on_terminal, fix, commands, lines) -> None:
    first, *others = lines
    check = failed("nodes", "down", fix).with_commands(*commands)
    assert on_terminal(check) == [f"Fix: {first}", *(f"     {line}" for line in others)]


def test_a_pipe_and_json_get_the_remedy_with_its_commands(printed) -> None:
    fix = f"run '{REMOVE}' now"
    check = warning("nodes", "down", fix).cured_by(REMOVE)
    assert check.commands == (REMOVE,)
    assert f"         Fix: {fix}" in printed(check)
    assert as_json(check) == {
        "Name": "nodes",
        "Status": "warning",
        "Text": "down",
        "Fix": fix,
        "Command": REMOVE,
    }


def test_the_remedy_of_an_agent_is_not_wrapped(on_terminal) -> None:
    remedy = f"if that is not intended, run {ALLOW}"
    facts = NodeFacts(problems=(Problem(text="refused", remedy=remedy),))
    checks = judge_cluster(ClusterFacts(answers={"w1": facts}, now=0))
    (check,) = (check for check in checks if check.name == "host")
    assert on_terminal(check) == [f"Fix: {remedy}"]

    found = Facts(host_checks=(HostCheck(name="firewall", status="warning", fix=remedy),))
    (check,) = judge_other_hosts([Answer(node_id="w1", node="w1", facts=found)])
    assert on_terminal(check) == [f"Fix: on w1: {remedy}"]


def test_commands_cross_ssh(on_terminal) -> None:
    check = failed("nodes", "down", f"run '{REMOVE}'").with_commands(REMOVE)
    sent = json.loads(json.dumps(asdict(check)))
    assert Check.from_fields(sent) == check
    # Compatibility with 0.13: its servers send no commands.
    del sent["commands"]
    assert on_terminal(Check.from_fields(sent)) == [f"Fix: {check.fix}"]
