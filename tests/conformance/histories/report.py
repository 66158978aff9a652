"""Prints a history with its results."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict

from conformance.histories.model import History, Observation, Run, Step, Version
from conformance.histories.verdict import Verdict


def describe(
    history: History, runs: Sequence[Run], references: Sequence[Run], verdict: Verdict
) -> str:
    """Return a history with each step's results and their frequencies, and the objections."""
    settings = " ".join(f"{name}={value}" for name, value in asdict(history.settings).items())
    lines = [f"seed {history.seed}: {settings}"]
    for index, step in enumerate(history.steps):
        lines.append(f"  {_step(step)}")
        for name, side in ("Overswarm", runs), ("Docker", references):
            results = Counter(_observation(run[index]) for run in side if index < len(run))
            lines += [f"    {name:9} {count}x {text}" for text, count in results.most_common()]
        if index in verdict.objections:
            remark = "; more runs must decide" if index in verdict.undecided else ""
            lines.append(f"    ! {verdict.objections[index]}{remark}")
        if index in verdict.doubts:
            lines.append(f"    ? {verdict.doubts[index]}")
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
    if seen.breakdown:
        return "breaks off"
    return (
        f"spec {seen.version}, serving {seen.serving} (lowest {seen.lowest}),"
        f" starts {dict(Counter(seen.starts))}, runs {seen.runs},"
        f" update {seen.state or '-'}, command {seen.command or '-'}"
        f"{'' if seen.is_settled else ', not settled'}"
    )
