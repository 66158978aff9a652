"""Benchmarks are found and described, and their rows judged, without running any."""

from __future__ import annotations

import ast
import itertools
import json
import shutil
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
from bench.rounds import (
    LIMIT_VARIABLE,
    MAX_ROUNDS,
    alternate,
    compare,
    compare_times,
    median_interval,
)
from bench.table import Ratio, Row, of_times, render, render_ranges

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("value", "goal", "met"),
    [
        (1357.0, "<= 1500 (dockerd 16-22 s)", True),
        (1501.0, "<= 1500 ms", False),
        (4999.0, ">= 5,000", False),
        (5000.0, ">= 5000", True),
        (1.0, "as little as possible", None),
        (1.0, "", None),
    ],
)
def test_a_goal_that_begins_with_a_bound_is_judged(
    value: float, goal: str, met: bool | None
) -> None:
    assert Row(what="x", value=value, unit="ms", goal=goal).met is met


def test_a_ratio_says_how_many_times_better_than_the_floor() -> None:
    assert of_times("x", [0.002, 0.004, 0.003], floor=0.001).ratio == pytest.approx(1 / 3)
    assert Row(what="x", value=200, unit="/s", floor=800).ratio == pytest.approx(1 / 4)
    assert Row(what="x", value=1, unit="ms").ratio is None


def test_rounds_alternate_in_order():
    clock = itertools.count().__next__
    assert alternate({"a": clock, "b": clock}, 3, patience=0) == {"a": [0, 3, 4], "b": [1, 2, 5]}


@pytest.mark.parametrize(
    ("count", "ranks"), [(6, (1, 6)), (8, (1, 8)), (9, (2, 8)), (20, (6, 15)), (100, (40, 61))]
)
def test_the_interval_is_that_of_the_sign_test(count, ranks):
    assert median_interval(range(count, 0, -1)) == ranks


def test_too_few_rounds_are_refused():
    with pytest.raises(ValueError, match="at least 6 rounds, not 5"):
        median_interval([1] * 5)


@pytest.mark.parametrize("wrap", [float, lambda value: (value, 1)])
def test_rounds_are_added_until_the_interval_is_narrow(wrap):
    ours = itertools.chain([1.0, 2.0], itertools.repeat(1.5))
    results = alternate({"ours": lambda: wrap(next(ours)), "peer": lambda: wrap(3.0)}, 6)
    # From nine rounds on, the interval leaves out the lowest and the highest ratio.
    assert len(results["ours"]) == len(results["peer"]) == 9


@pytest.mark.parametrize(("patience", "rounds"), [(0, 6), (3600, MAX_ROUNDS)])
def test_a_comparison_that_stays_wide_ends(patience, rounds):
    measures = {"ours": itertools.cycle([1, 2]).__next__, "peer": lambda: 1}
    assert len(alternate(measures, 6, patience=patience)["ours"]) == rounds


def test_only_a_narrow_interval_around_1_is_level():
    assert str(Ratio(1.0, 0.96, 1.05)) == "1.00 (0.96 to 1.05) level"
    assert str(Ratio(1.02, 0.94, 1.48)) == "1.02 (0.94 to 1.48) undecided, TOO WIDE"


@pytest.mark.parametrize(("ci", "status"), [("", 0), ("true", 1)])
def test_a_skipped_benchmark_fails_only_in_the_release_check(ci, status, tmp_path):
    command = [sys.executable, "-m", "tests.bench", "bridged"]
    (tmp_path / "ldd").symlink_to(shutil.which("ldd"))
    without_docker = {"PATH": str(tmp_path), "CI": ci}
    result = subprocess.run(
        command, cwd=ROOT, env=without_docker, capture_output=True, text=True, check=False
    )
    assert "bridged: skipped: needs" in result.stderr
    assert result.returncode == status


def test_a_limit_only_lowers_the_number_of_rounds(monkeypatch):
    monkeypatch.setenv(LIMIT_VARIABLE, "3")
    assert [len(alternate({"a": int}, rounds)["a"]) for rounds in (2, 20)] == [2, 3]


def test_few_rounds_give_a_ratio_without_an_interval_or_a_verdict(capsys):
    render("title", [compare("x", [1, 2, 3], [4, 4, 4], unit="s", peer="Docker", target=1)])
    table = capsys.readouterr().out
    assert "2 (no interval)" in table
    assert "within the interval" not in table


def test_separate_runs_give_the_range_of_each_figure(capsys):
    runs = [
        [Row(what="wait", value=ours, unit="s", floor=theirs), Row(what="y", value=1, unit="MiB")]
        for ours, theirs in ((2, 12), (1, 11), (4, 12))
    ]
    render_ranges("Title.", runs)
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "wait" in line)
    cells = [cell.strip() for cell in line.split("│")]
    assert cells[2:5] == ["1.00 to 4.00 s", "11 to 12 s", "3.00 to 11"]


def test_drift_and_a_disturbed_round_do_not_move_a_ratio():
    theirs = range(1, 21)
    ours = [2 * value for value in theirs]
    ours[3] = 1000
    rates = compare("x", ours, theirs, unit="/s", peer="Docker")
    times = compare_times("x", ours, theirs, peer="Docker")
    assert str(rates.paired) == "2.00 (2.00 to 2.00) better"
    assert str(times.paired) == "0.50 (0.50 to 0.50) worse"


@pytest.mark.parametrize(
    ("target", "verdict"), [(0.9, "(met)"), (1.1, "(within the interval)"), (1.4, "(MISSED)")]
)
def test_a_ratio_is_judged_by_its_interval(target, verdict, capsys):
    row = compare("x", [9, 12, 12, 12, 12, 13], [10] * 6, unit="/s", peer="Docker", target=target)
    render("title", [Row.from_dict(json.loads(json.dumps(asdict(row))))])
    table = capsys.readouterr().out
    assert "1.20 (0.90 to 1.30) undecided, TOO WIDE" in table
    assert verdict in table


def test_best_and_worst_are_what_they_are_called() -> None:
    times = of_times("x", [0.002, 0.004, 0.003])
    assert (times.best, times.value, times.worst, times.count) == (2, 3, 4, 3)
    assert json.loads(json.dumps(times.plain))["ratio"] is None


def test_every_benchmark_is_listed_with_its_title() -> None:
    """Help imports none of them, and shows exactly the modules with a ``run``."""
    shown = subprocess.run(
        [sys.executable, "-m", "tests.bench", "--help"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    listed = dict(
        line.strip().split(None, 1) for line in shown.split("benchmarks:\n")[1].splitlines()
    )
    for path in (ROOT / "tests" / "bench").glob("*.py"):
        tree = ast.parse(path.read_text())
        runs = any(isinstance(each, ast.FunctionDef) and each.name == "run" for each in tree.body)
        assert (path.stem in listed) is runs, path
        if runs:
            title = (ast.get_docstring(tree) or "").splitlines()[0]
            assert listed[path.stem] == title
            assert title.endswith(".")
