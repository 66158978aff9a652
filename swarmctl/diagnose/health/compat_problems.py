"""Compatibility with 0.4 and earlier: agents that send a problem and its remedy as one string.

Docker's node status is a single string too. It is the only source for a node that does not answer,
and for the messages that managers write.
"""

from __future__ import annotations

from collections.abc import Sequence

from swarm.api import codec
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import ENGINE_PROBLEM_PREFIX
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


def status_problem(message: str, reported: Problem | None) -> Problem:
    """Return the problem in a node's status message, preferring the agent's own report of it."""
    if reported is not None and message.startswith(reported.text):
        return reported
    separator = ". " if ". " in message else ": "
    return split_status(message, separator)


def split_status(message: str, separator: str) -> Problem:
    """Split a status message whose remedy, if any, follows the last separator."""
    text, found, remedy = message.rpartition(separator)
    if not found:
        return Problem(text=message)
    return Problem(text=text, remedy=remedy)


def local_engine_problem(info: local_pb2.InfoResponse) -> Problem | None:
    """Return the engine outage that a local daemon of any release reports, if there is one."""
    if info.HasField("engine_problem"):
        return codec.decode(Problem, info.engine_problem)
    for message in info.error.split("; "):
        if message.startswith(ENGINE_PROBLEM_PREFIX):
            return split_status(message, ". ")
    return None


def local_status_problem(info: local_pb2.InfoResponse) -> Problem:
    """Return the reason why a local daemon of any release cannot run tasks."""
    if info.HasField("status_problem"):
        return codec.decode(Problem, info.status_problem)
    return status_problem(info.problem, None)


def fast_path_problem(node: NodeFacts) -> Problem | None:
    """Return the reason why a node of any release has no fast path, or None if it reports none."""
    if node.fast_path_problem is not None or node.fast_path in {"", "on"}:
        return node.fast_path_problem
    text, _, remedy = node.fast_path.removeprefix("off: ").partition("; ")
    return Problem(text=text, remedy=remedy)
