"""Compatibility with 0.4 and earlier: agents that send a problem and its remedy as one string."""

from __future__ import annotations

from collections.abc import Sequence

from swarm.reports.facts import NodeFacts
from swarm.reports.problems import Problem


def host_problems(node: NodeFacts) -> Sequence[Problem]:
    """Return the problems that an agent of any release has found on its host."""
    if node.problems:
        return node.problems
    problems = []
    for warning in node.warnings:
        separator = ": " if ": " in warning else ". "
        text, _, remedy = warning.rpartition(separator)
        problems.append(Problem(text=text, remedy=remedy))
    return problems


def fast_path_problem(node: NodeFacts) -> Problem | None:
    """Return the reason why a node of any release has no fast path, or None if it reports none."""
    if node.fast_path_problem is not None or node.fast_path in {"", "on"}:
        return node.fast_path_problem
    text, _, remedy = node.fast_path.removeprefix("off: ").partition("; ")
    return Problem(text=text, remedy=remedy)
