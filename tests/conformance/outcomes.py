"""Ranks what users see, and decides whether Overswarm's outcome is acceptable."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path

from conformance.scenario import Step

FOLDER = Path(__file__).parent / "outcomes"
DIFFERENCES = Path(__file__).parents[2] / "docs/docker-swarm/differences.md"
MINOR_DIFFERENCES = DIFFERENCES.with_name("minor-differences.md")

OUTAGE_LIMITS = (20, 45, 120)
"""Upper limits, in seconds, of the classes into which outages fall."""

SCALES = (
    ("all succeed", "some fail", "all fail"),
    ("survives", "ends", "hangs"),
    ("succeeds", "fails", "hangs"),
    (*(f"back within {limit} s" for limit in OUTAGE_LIMITS), "not back"),
)
"""The grades of requests, connections, commands and outages, from best to worst."""


def is_better(line: str, other: str) -> bool:
    """Return whether two lines are outcomes with one label, and the first has the better grade."""
    label, _, grade = line.rpartition(": ")
    other_label, _, other_grade = other.rpartition(": ")
    if not label or label != other_label:
        return False
    scales = (scale for scale in SCALES if grade in scale and other_grade in scale)
    return any(scale.index(grade) < scale.index(other_grade) for scale in scales)


def worse_lines(output: Sequence[str], reference: Sequence[str]) -> list[str]:
    """Return the outcomes in ``output`` that are worse than their counterparts in ``reference``."""
    return [line for line in output if any(is_better(other, line) for other in reference)]


def objection(step: Step, output: Sequence[str], losses: Collection[str]) -> str:
    """Return why Overswarm's output for a step is unacceptable, or an empty string."""
    if worse := worse_lines(output, step.expected):
        than = f"listed under {step.topic!r}" if step.topic else "on Docker"
        return f"worse than {than}: {'; '.join(worse)}"
    pairs = zip(output, step.expected, strict=False)
    is_comparable = all(line == other or is_better(line, other) for line, other in pairs)
    if not is_comparable or len(output) != len(step.expected):
        return "the output differs"
    if step.topic in losses and worse_lines(output, step.docker) != worse_lines(
        step.overswarm, step.docker
    ):
        return f"the loss {step.topic!r} no longer happens as listed: update {DIFFERENCES.name}"
    return ""


def first_column(text: str) -> list[str]:
    """Return the first cells of all Markdown tables, without headers, link targets or comments."""
    cells = re.findall(r"^\| (.+?) \|.*\n(?!\|---)", f"{text}\n", re.MULTILINE)
    return [re.sub(r"\[(.*?)\]\(.*?\)|<!--.*?-->", r"\1", cell) for cell in cells]


def all_differences() -> str:
    """Return the text of both pages of differences."""
    return DIFFERENCES.read_text() + MINOR_DIFFERENCES.read_text()


def documented(suite: str) -> set[str]:
    """Return the differences whose rows name a suite, as in ``<!-- tests: histories -->``."""
    rows = re.findall(r"(?m)^\| (.+?)<!-- tests: (.+?) -->", all_differences())
    return {topic for topic, suites in rows if suite in suites.split()}
