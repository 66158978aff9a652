"""The accepted differences from Docker. Each is a row of ``docs/docker-swarm/differences.md``.

A rule is asked only about a result in which ``harms`` has found nothing worse, and only about
differences that are not ``gains``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter

from conformance.histories.comparison import WITHOUT_NODE, Comparison


@dataclass(frozen=True)
class Rule:
    name: str
    """The first cell of its row."""
    aspects: set[str]
    """The fields of the observations that may differ."""
    applies: Callable[[Comparison], bool]


def _waits_for_any_node(case: Comparison) -> bool:
    lacks_node = WITHOUT_NODE in case.ours.message and not case.wanted(case.ours)
    return lacks_node and case.ours.state in {"updating", "rollback_started"}


def _completes_without_replacing(case: Comparison) -> bool:
    states = (case.ours.state, case.docker.state)
    return states == ("completed", "") and case.is_deployed(case.ours)


def _keeps_waiting(case: Comparison) -> bool:
    ours, docker = case.ours, case.docker
    waits = ours.state == "updating" and "no suitable node" in ours.message
    is_unfinished = docker.command == "hangs" or not case.is_deployed(docker)
    return waits and docker.state in {"", "completed"} and is_unfinished


def _undoes_failed_release(case: Comparison) -> bool:
    if not case.rolls_back_resumed:
        return False
    ours, before_release = case.ours, case.our_run[-4]
    return ours.version == before_release.version and case.is_deployed(ours)


RULES = (
    Rule("A rollback after a resumed update fails", {"version", "serving"}, _undoes_failed_release),
    Rule("No node suits a global service", {"state"}, _waits_for_any_node),
    Rule("A change itself replaces no task", {"state"}, _completes_without_replacing),
    Rule("A service changes while its update lacks a node", {"state", "command"}, _keeps_waiting),
    Rule(
        "An update that ignores failures is repeated",
        {"state", "command"},
        attrgetter("repeats_tolerantly"),
    ),
)
