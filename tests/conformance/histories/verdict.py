"""Judges the runs of Overswarm against Docker's runs of the same history."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, auto

from conformance.histories.comparison import Comparison
from conformance.histories.gains import gains
from conformance.histories.harms import harms
from conformance.histories.model import History, Run
from conformance.histories.rules import RULES

RUNS = 5
"""Runs on each swarm that are needed to put a difference down to chance."""
MAX_RUNS = 20
"""``RUNS`` for a harm that has occurred only on our side."""
ONE_SIDED = 6
"""Runs with a harm that Docker never has, which chance explains in less than one of 64 cases."""
MARGIN = 1.75
"""The lead that chance does not explain, in runs, divided by the square root of their number.

With n runs on each side, the standard deviation of a lead is at most the root of n / 2. So this
is 2.5 standard deviations: four of five runs, or six of ten.
"""
BETTER = "(plainly better)"
"""Stands for a rule's name where a difference needs none."""


@dataclass
class Verdict:
    rules: set[str] = field(default_factory=set)
    """The names of the rules that have accepted a difference."""
    objections: dict[int, str] = field(default_factory=dict)
    """What is unacceptable, by the index of the step."""
    doubts: dict[int, str] = field(default_factory=dict)
    """What we did more often than Docker, but within chance, by the index of the step."""
    undecided: set[int] = field(default_factory=set)
    """The steps whose objections more runs may put down to chance."""


class _Evidence(IntEnum):
    """What the frequencies of a result show, from the best to the worst."""

    CHANCE = auto()
    UNDECIDED = auto()
    FAULT = auto()


@dataclass(frozen=True)
class _Finding:
    """An unacceptable result, and in how many of each swarm's runs it has occurred."""

    text: str
    ours: int
    our_runs: int
    docker: int
    docker_runs: int
    is_harm: bool = False

    @property
    def lead(self) -> float:
        """How much larger the share of our runs is."""
        return self.ours / self.our_runs - self.docker / self.docker_runs

    @property
    def evidence(self) -> _Evidence:
        runs = min(self.our_runs, self.docker_runs)
        if runs < RUNS:
            return _Evidence.UNDECIDED
        if self.lead >= MARGIN / math.sqrt(runs):
            return _Evidence.FAULT
        if not self.is_harm or self.docker:
            return _Evidence.CHANCE
        if self.ours * runs >= ONE_SIDED * self.our_runs:
            return _Evidence.FAULT
        return _Evidence.UNDECIDED if runs < MAX_RUNS else _Evidence.CHANCE

    def __str__(self) -> str:
        return (
            f"{self.text} (in {self.ours} of {self.our_runs} runs;"
            f" on Docker, in {self.docker} of {self.docker_runs})"
        )


def judge(
    history: History, run: Run, references: Sequence[Run], repetitions: Sequence[Run] = ()
) -> Verdict:
    """Return the verdict on our first run and its repetitions, given Docker's runs."""
    runs = [run, *repetitions]
    if defects := dict(_defects(runs)):
        return Verdict(objections=defects)
    references = list(filter(_is_usable, references))
    if not references:
        return Verdict(objections={0: "each run on Docker breaks off or does not settle"})
    verdict = Verdict()
    for index in range(len(history.steps)):
        ours, docker = ([run[: index + 1] for run in side] for side in (runs, references))
        _judge_step(history, ours, docker, verdict)
    return verdict


def missing_runs(
    history: History, runs: Sequence[Run], references: Sequence[Run], wanted: int = RUNS
) -> tuple[int, int]:
    """Return how many more runs the verdict needs on Overswarm and on Docker."""
    usable = list(filter(_is_usable, references))
    if any(_defects(runs)):
        return 0, 0
    if not runs or not usable:
        return int(not runs), int(not usable)
    verdict = judge(history, runs[0], usable, runs[1:])
    if not verdict.objections and not verdict.doubts:
        return 0, 0
    if verdict.undecided and verdict.undecided == verdict.objections.keys():
        played = min(len(runs), len(usable))
        wanted = max(wanted, (played // RUNS + 1) * RUNS)
    return max(wanted - len(runs), 0), max(wanted - len(usable), 0)


def _defects(runs: Sequence[Run]) -> Iterator[tuple[int, str]]:
    """Yield the steps that fail even if they occur only once, whatever Docker does."""
    for run in runs:
        for index, seen in enumerate(run):
            if seen.breakdown:
                yield index, f"the run breaks off: {seen.breakdown}"
            elif not seen.is_settled:
                yield index, "the service does not settle"


def _is_usable(reference: Run) -> bool:
    return not any(_defects([reference]))


def _judge_step(history: History, ours: list[Run], docker: list[Run], verdict: Verdict) -> None:
    """Add the verdict on the last step of these runs."""
    findings = list(_harms_by_frequency(history, ours, docker))
    unmatched = []
    for run in ours:
        pairs = [_judge_pair(Comparison(history, run, reference)) for reference in docker]
        objection, rules = min(pairs, key=lambda pair: (bool(pair[0]), len(pair[1])))
        if objection:
            unmatched.append(objection)
        else:
            verdict.rules |= rules
    if unmatched:
        text = "; ".join(sorted(set(unmatched)))
        findings.append(_Finding(text, len(unmatched), len(ours), 0, len(docker)))
    leads = [finding for finding in findings if finding.lead > 0]
    if not leads:
        return
    worst = max(leads, key=lambda finding: (finding.evidence, finding.lead))
    index = len(ours[0]) - 1
    found = verdict.doubts if worst.evidence is _Evidence.CHANCE else verdict.objections
    found[index] = str(worst)
    if worst.evidence is _Evidence.UNDECIDED:
        verdict.undecided.add(index)


def _harms_by_frequency(history: History, ours: list[Run], docker: list[Run]) -> Iterator[_Finding]:
    """Count the runs of both swarms that are worse than each of Docker's runs in turn."""

    def count(runs: list[Run], reference: Run) -> Counter[str]:
        cases = [Comparison(history, run, reference, runs is docker) for run in runs]
        return Counter(harm for case in cases for harm in harms(case))

    for reference in docker:
        on_docker = count(docker, reference)
        for harm, times in count(ours, reference).items():
            yield _Finding(
                f"worse: {harm}", times, len(ours), on_docker[harm], len(docker), is_harm=True
            )


def _judge_pair(case: Comparison) -> tuple[str, set[str]]:
    """Return the objection to a result, if any, and the rules that accept its differences."""
    if found := harms(case):
        return f"worse: {found[0]}", set()
    unexplained = case.differences - gains(case)
    names = {BETTER} if unexplained != case.differences else set()
    for rule in RULES:
        if unexplained & rule.aspects and rule.applies(case):
            unexplained -= rule.aspects
            names.add(rule.name)
    return f"no rule for: {', '.join(sorted(unexplained))}" if unexplained else "", names


def summarize(verdicts: Sequence[Verdict], histories: int) -> tuple[str, bool]:
    """Return the totals for each rule and result, and whether all histories have passed."""
    passed = [verdict for verdict in verdicts if not verdict.objections]
    rules = Counter(rule for verdict in passed for rule in verdict.rules or ["(no difference)"])
    lines = [f"{count:5} {rule}" for rule, count in rules.most_common()]
    results = {
        "pass": len(passed),
        "FAIL": len(verdicts) - len(passed),
        "have not run on both": histories - len(verdicts),
    }
    totals = ", ".join(f"{count} {result}" for result, count in results.items() if count)
    lines.append(f"Of {histories} histories, {totals}.")
    if doubtful := sum(bool(verdict.doubts) for verdict in passed):
        lines.append(f"Of those that pass, {doubtful} had a result that was put down to chance.")
    return "\n".join(lines), len(passed) == histories
