"""The accepted differences from Docker. Each is a row of ``docs/reference/differences.md``.

A rule is asked only about a result in which ``Comparison.harm`` has found nothing worse.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter, ge

from conformance.histories.comparison import WITHOUT_TASK, Comparison
from conformance.histories.model import LASTING, NO_NODE, Action, Image


@dataclass(frozen=True)
class Rule:
    name: str
    """The first cell of its row."""
    aspects: set[str]
    """The fields of the observations that may differ."""
    applies: Callable[[Comparison], bool]


def _keeps_old_version(case: Comparison) -> bool:
    version = case.history.versions[case.ours.version]
    is_faulty = version.program not in LASTING or version.image is not Image.EVERYWHERE
    serves_more = len(case.ours.serving) > len(case.docker.serving)
    return (is_faulty or version.constraint == NO_NODE) and serves_more and case.reports_old_version


def _finishes_begun_slots(case: Comparison) -> bool:
    ours, docker = case.ours, case.docker
    has_retried = case.history.versions[ours.version].image in {Image.MANAGER_ONLY, Image.LATE}
    is_further = ours.serving.count(ours.version) > docker.serving.count(ours.version)
    return has_retried and is_further


def _leaves_no_surplus(case: Comparison) -> bool:
    ours, docker = (seen.runs if case.is_job else seen.serving for seen in (case.ours, case.docker))
    is_start_first = case.history.settings.order == "start-first"
    return is_start_first and len(ours) == case.wanted(case.ours) < len(docker)


def _runs_every_slot(case: Comparison) -> bool:
    return case.is_deployed(case.ours) and len(case.docker.runs) < len(case.ours.runs)


def _completes_without_task(case: Comparison) -> bool:
    is_switched_off = WITHOUT_TASK in case.ours.message and not case.wanted(case.ours)
    return is_switched_off and (case.ours.state, case.ours.command) == ("completed", "succeeds")


def _completes_without_replacing(case: Comparison) -> bool:
    states = (case.ours.state, case.docker.state)
    return states == ("completed", "") and case.is_deployed(case.ours)


def _keeps_waiting(case: Comparison) -> bool:
    ours, docker = case.ours, case.docker
    waits = ours.state == "updating" and "no suitable node" in ours.message
    is_unfinished = docker.command == "hangs" or not case.is_deployed(docker)
    return waits and docker.state in {"", "completed"} and is_unfinished


def _pauses_again(case: Comparison) -> bool:
    ours, docker = case.ours, case.docker
    is_paused = (ours.state, ours.command) == ("paused", "fails") and case.reports_old_version
    is_misreported = docker.state == "completed" and not case.is_deployed(docker)
    return case.step.action is Action.SCALE and is_paused and is_misreported


def _outlasts_drain(case: Comparison) -> bool:
    ours = case.ours
    steps = case.history.steps
    updates = [step.interrupts for step in steps if step.action is Action.DRAIN and step.interrupts]
    is_updated = ours.state == "completed" and set(ours.serving) <= {ours.version}
    has_failed = case.docker.state in {"paused", "rollback_completed", "rollback_paused"}
    return case.history.versions[ours.version] in updates and is_updated and has_failed


def _finds_host_port(case: Comparison) -> bool:
    ours, docker, settings = case.ours, case.docker, case.history.settings
    is_stuck = (settings.order, settings.port, docker.state) == ("start-first", "host", "updating")
    if ours.state == "completed":
        return is_stuck and case.is_deployed(ours)
    is_newer = all(map(ge, ours.serving, docker.serving))
    return is_stuck and is_newer and case.differences == {"serving"}


def _completes_rollback(case: Comparison) -> bool:
    ours, docker = case.ours, case.docker
    is_restored = ours.state == "rollback_completed" and case.is_deployed(ours)
    is_misreported = docker.state in {"rollback_started", "completed"}
    return is_restored and is_misreported and ours.version == docker.version


RULES = (
    Rule("A new version cannot start, or ends at once", {"serving"}, _keeps_old_version),
    Rule("An image is missing on one node, or for a while", {"serving"}, _finishes_begun_slots),
    Rule("A `start-first` task is retried", {"serving", "runs"}, _leaves_no_surplus),
    Rule("A short job is started with an update", {"runs"}, _runs_every_slot),
    Rule("No node suits a global service", {"state", "command"}, _completes_without_task),
    Rule("A change itself replaces no task", {"state"}, _completes_without_replacing),
    Rule("A service changes while its update lacks a node", {"state", "command"}, _keeps_waiting),
    Rule("A service is scaled after a failed update", {"state", "command"}, _pauses_again),
    Rule(
        "An update that ignores failures is repeated",
        {"state", "command"},
        attrgetter("repeats_tolerantly"),
    ),
    Rule("A node is drained during an update", {"state", "version", "serving"}, _outlasts_drain),
    Rule(
        "A `start-first` update lacks host ports", {"serving", "state", "command"}, _finds_host_port
    ),
    Rule("A rollback has restored all replicas", {"state"}, _completes_rollback),
)
