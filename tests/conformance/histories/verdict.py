"""Judges a run of Overswarm against Docker's runs of the same history."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field

from conformance.histories.comparison import Comparison
from conformance.histories.model import History, Observation, Run, Step, Version
from conformance.histories.rules import RULES


@dataclass
class Verdict:
    rules: set[str] = field(default_factory=set)
    """The names of the rules that have accepted a difference."""
    objections: dict[int, str] = field(default_factory=dict)
    """What is unacceptable, by the index of the step."""


def judge(history: History, run: Run, references: Sequence[Run]) -> Verdict:
    """Return the verdict against the most similar of Docker's runs, which vary by chance."""
    verdicts = [_judge_pair(history, run, reference) for reference in references]
    return min(verdicts, key=lambda verdict: (len(verdict.objections), len(verdict.rules)))


def _judge_pair(history: History, run: Run, reference: Run) -> Verdict:
    verdict = Verdict()
    for index, (step, ours, docker) in enumerate(zip(history.steps, run, reference, strict=True)):
        case = Comparison(history, step, ours, docker)
        if harm := case.harm():
            verdict.objections[index] = f"worse: {harm}"
            continue
        unexplained = case.differences
        for rule in RULES:
            if unexplained & rule.aspects and rule.applies(case):
                unexplained -= rule.aspects
                verdict.rules.add(rule.name)
        if unexplained:
            verdict.objections[index] = f"no rule for: {', '.join(sorted(unexplained))}"
    return verdict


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
    return "\n".join(lines), len(passed) == histories


def describe(history: History, run: Run, references: Sequence[Run], verdict: Verdict) -> str:
    """Return a history with each step's results, and the objections to them."""
    settings = " ".join(f"{name}={value}" for name, value in asdict(history.settings).items())
    lines = [f"seed {history.seed}: {settings}"]
    for index, step in enumerate(history.steps):
        lines += [f"  {_step(step)}", f"    Overswarm: {_observation(run[index])}"]
        lines += sorted({f"    Docker:    {_observation(other[index])}" for other in references})
        if index in verdict.objections:
            lines.append(f"    ! {verdict.objections[index]}")
    return "\n".join([*lines, *(f"  rule: {name}" for name in sorted(verdict.rules))])


def _version(version: Version) -> str:
    details = [version.program, f"image {version.image}", version.constraint]
    return f"version {version.number} ({', '.join(filter(None, details))})"


def _step(step: Step) -> str:
    words = [str(step.action)]
    if step.version:
        words.append(_version(step.version))
    if step.replicas is not None:
        words.append(f"replicas={step.replicas}")
    if step.interrupts:
        words.append(f"during the update to {_version(step.interrupts)}")
    return " ".join(words)


def _observation(seen: Observation) -> str:
    return (
        f"spec {seen.version}, serving {seen.serving}, runs {seen.runs},"
        f" update {seen.state or '-'}, command {seen.command or '-'}"
    )
