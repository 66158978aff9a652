"""Defines the results that are plainly better than Docker's, and so need no rule.

Only a result in which ``harms`` has found nothing worse is examined.
"""

from __future__ import annotations

from conformance.histories.comparison import Comparison
from conformance.histories.model import Action


def gains(case: Comparison) -> set[str]:
    """Return the fields of the observation in which a difference is in our favour."""
    better = set()
    serves_better = _is_closer_to_spec(case, case.ours.serving, case.docker.serving)
    if serves_better and not case.rolls_back_resumed:  # Docker then has another spec.
        better.add("serving")
    if _is_closer_to_spec(case, case.ours.runs, case.docker.runs):
        better.add("runs")
    if _succeeds_alone(case):
        better |= {"serving", "runs", "state", "command"}
        if _keeps_release(case):
            better.add("version")
    if _reports_failure_alone(case) or _reports_failed_rollback_alone(case):
        better |= {"state", "command"}
    if _stops_late_crash_alone(case):
        better |= {"version", "state", "command"}
    return better


def _stops_late_crash_alone(case: Comparison) -> bool:
    """Return whether only we apply the failure action to a release that crashes once it listens."""
    if not case.releases_late_crash or case.docker.state != "completed":
        return False
    ours, action = case.ours, case.history.settings.failure_action
    if action == "rollback":
        is_restored = ours.version == case.before.version and case.is_deployed(ours)
        return is_restored and ours.state == "rollback_completed"
    return (action, ours.state, ours.command) == ("pause", "paused", "fails")


def _is_closer_to_spec(case: Comparison, ours: list[int], docker: list[int]) -> bool:
    """Return whether more slots are filled, more have the spec's version, or fewer are surplus."""
    wanted = case.wanted(case.ours)

    def merits(versions: list[int]) -> tuple[int, int, int]:
        current = versions.count(case.ours.version)
        surplus = max(len(versions) - wanted, 0)
        return min(len(versions), wanted), min(current, wanted), -surplus

    leads = [mine - theirs for mine, theirs in zip(merits(ours), merits(docker), strict=True)]
    return min(leads) >= 0 and max(leads) > 0


def _succeeds_alone(case: Comparison) -> bool:
    """Return whether only we run a sound version in all slots, and report that correctly."""
    ours, docker = case.ours, case.docker
    has_succeeded = (
        case.history.is_sound(ours.version)
        and case.is_deployed(ours)
        and ours.command in {"succeeds", ""}
        and ours.state == _final_state(case)
    )
    has_succeeded_on_docker = (
        case.is_deployed(docker)
        and docker.command == ours.command
        and docker.state in {ours.state, ""}
    )
    return has_succeeded and not has_succeeded_on_docker


def _final_state(case: Comparison) -> str:
    """Return the state that reports the success of the step."""
    step = case.step
    is_undone = step.version is not None and step.version.number != case.ours.version
    if step.action is Action.ROLLBACK or is_undone:
        return "rollback_completed"
    if case.ours.command or step.interrupts:
        return "completed"
    return case.before.state


def _keeps_release(case: Comparison) -> bool:
    """Return whether our spec has the latest release, which no step has asked to roll back."""
    steps = case.history.steps[: len(case.our_run)]
    released = [version for step in steps for version in (step.interrupts, step.version) if version]
    is_latest = case.ours.version == released[-1].number
    return is_latest and all(step.action is not Action.ROLLBACK for step in steps)


def _reports_failure_alone(case: Comparison) -> bool:
    """Return whether a paused update still fails, and Docker has forgotten that, or denies it."""
    ours, docker = case.ours, case.docker
    stays_paused = (case.before.state, ours.state, ours.command) == ("paused", "paused", "fails")
    still_fails = case.before.version == ours.version and not case.is_deployed(ours)
    is_misreported = docker.state in {"", "completed"} and not case.is_deployed(docker)
    return stays_paused and still_fails and is_misreported


def _reports_failed_rollback_alone(case: Comparison) -> bool:
    """Return whether a rollback's task has failed on both swarms, and Docker reports a success."""
    ours, docker = case.ours, case.docker
    has_failed = all(
        not case.is_deployed(seen)
        and any(task.version == seen.version and task.has_ended for task in seen.tasks)
        for seen in (ours, docker)
    )
    is_reported = (ours.state, ours.command) == ("rollback_paused", "fails")
    return has_failed and is_reported and docker.state == "rollback_completed"
