"""The doctor's text output: its sections, its summary and its line breaks."""

from __future__ import annotations

from dataclasses import replace

import click
import pytest

from swarmctl.diagnose.check import NO_ACCESS, failed, note, passed, unknown, warning
from swarmctl.diagnose.output import print_report
from swarmctl.diagnose.wrapping import MIN_WIDTH, wrap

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


@pytest.mark.parametrize(
    ("before", "command", "after"),
    [
        ("", "swarm service update --allow-add '80 from a' shop_db", ""),
        ("the nodes' rules are wrong, so on w1: ", "nft 'add rule a b; add rule a c' -e", ""),
        ("enable the EPEL repository, then ", "dnf install conmon crun tini-static more", ""),
        ("if the host's clock works, run ", "'swarm node demote m2 && swarm node rm m2',", " ok"),
        ("run ", "'swarm service update --allow-add '80 from a' shop_db'", " and wait for it"),
        ("see ", "('docker system df' shows", " their sizes)"),
        ("the rule ", "'iifname x jump: ip saddr 192.0.2.1 drop'", " in a table drops them all"),
    ],
)
def test_commands_stay_whole(before: str, command: str, after: str) -> None:
    text = before + command + after + " so be it" * 9 * bool(after)
    for width in range(1, 90):
        lines = wrap(text, 0, width).splitlines()
        assert " ".join(lines) == text
        whole = command.removesuffix(" shows")
        assert any(whole in line for line in lines)
        assert all(len(line) <= max(width, MIN_WIDTH) or line == whole for line in lines)
