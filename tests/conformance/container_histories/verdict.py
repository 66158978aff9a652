"""Judges a run of Overswarm against Docker's one run of the same history."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence

from conformance.container_histories.facts import facts_of
from conformance.container_histories.implied import implied_by
from conformance.container_histories.model import History, Result, Step
from conformance.container_histories.rules import RULES, STATUS_RULES, Difference, Rule
from conformance.histories.verdict import Verdict

MAX_PRINTED = 8
"""Number of objections that are printed for one step."""


def compare(ours: dict, docker: dict) -> Iterator[tuple[Difference, Rule | None]]:
    """Yield each difference between two snapshots, with its rule if any."""
    our_facts, docker_facts, implied = facts_of(ours), facts_of(docker), implied_by(docker)
    for key in our_facts | docker_facts:
        if our_facts.get(key) != docker_facts.get(key):
            case = Difference(key, our_facts, docker_facts, implied)
            rules = (rule for rule in RULES if key.aspect in rule.aspects and rule.applies(case))
            yield case, next(rules, None)


def judge(history: History, run: Sequence[Result], reference: Sequence[Result]) -> Verdict:
    """Return the verdict, which names a lasting difference only at its first step."""
    verdict = Verdict()
    known: set[str] = set()
    for index, (step, docker) in enumerate(zip(history.steps, reference, strict=True)):
        ours = run[index] if index < len(run) else Result(breakdown="it has no result")
        if ours.breakdown:
            verdict.objections[index] = f"the run breaks off: {ours.breakdown}"
            break
        objections = []
        if names := {rule.name for rule in STATUS_RULES if rule.applies(step, ours, docker)}:
            verdict.rules |= names
        elif ours.status != docker.status:
            objections.append(
                f"status: {ours.status} {ours.message} | {docker.status} {docker.message}"
            )
        for case, rule in compare(ours.snapshot, docker.snapshot) if docker.snapshot else ():
            text = str(case)
            if rule:
                verdict.rules.add(rule.name)
            elif text not in known:
                known.add(text)
                objections.append(text)
        if objections:
            verdict.objections[index] = "\n".join(objections)
    return verdict


def describe(history: History, verdict: Verdict) -> str:
    """Return a history's steps, and the objections to their results."""
    lines = [f"seed {history.seed}; a difference reads OVERSWARM | DOCKER"]
    for index, step in enumerate(history.steps):
        lines.append(f"{index:4} {_step(step)}")
        objections = verdict.objections.get(index, "").splitlines()
        lines += [f"     ! {objection}" for objection in objections[:MAX_PRINTED]]
        if len(objections) > MAX_PRINTED:
            lines.append(f"     ! and {len(objections) - MAX_PRINTED} more")
    return "\n".join([*lines, *(f"  rule: {name}" for name in sorted(verdict.rules))])


def _step(step: Step) -> str:
    words = [f"{step.host}/{step.socket}:", step.action, step.network, step.container]
    words += [json.dumps(step.body) if step.body else "", "(refused)" if step.is_refused else ""]
    return " ".join(filter(None, words))
