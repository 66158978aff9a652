"""Defines the ways in which a step's result is worse than Docker's. No rule can accept them."""

from __future__ import annotations

from conformance.histories.comparison import Comparison
from conformance.histories.model import LASTING, Action, Observation, Program, Run

STOPPED = {"paused", "rollback_started", "rollback_paused", "rollback_completed"}
"""The states of an update whose failure action has taken effect."""
LOOP_FACTOR = 2
"""How much faster than Docker we may retry where it, too, exceeds the restart policy."""
_REPLACING = {Action.CREATE, Action.RELEASE, Action.FORCE, Action.ROLLBACK}


def harms(case: Comparison) -> list[str]:
    """Return each way in which our result is worse."""
    checks = _of_service(case) | _of_command(case) | (_of_job(case) if case.is_job else {})
    checks |= _of_promises(case)
    checks["a faulty release reaches more slots"] = _spreads_further(case)
    checks["the program starts too often"] = any(
        _starts_too_often(case, version) for version in case.history.versions
    )
    return [harm for harm, is_found in checks.items() if is_found]


def _of_service(case: Comparison) -> dict[str, bool]:
    ours, docker = case.ours, case.docker
    wanted = case.wanted(ours)
    new, new_on_docker = (seen.serving.count(ours.version) for seen in (ours, docker))
    hides_old = len(ours.serving) > new and not case.reports_old_version
    release = case.step.version
    is_undone = release is not None and docker.version == release.number != ours.version
    # A rollback that does nothing on Docker stops no task there.
    is_comparable = not (case.rolls_back_resumed or case.is_covered_by_surplus)
    has_dip = is_comparable and ours.lowest < min(docker.lowest, wanted)
    return {
        "fewer tasks serve": len(ours.serving) < min(len(docker.serving), wanted),
        "fewer tasks serve during the step": has_dip,
        "too many tasks serve": len(ours.serving) > max(len(docker.serving), wanted),
        "fewer tasks serve the spec's version": new < min(new_on_docker, wanted),
        "a release that works is rolled back": is_undone and case.is_deployed(docker),
        "the update's message hides an old version": hides_old and ours.serving != docker.serving,
    }


def _of_promises(case: Comparison) -> dict[str, bool]:
    """Check what the manual promises beyond Docker's results."""
    if case.is_among_docker:
        return {}
    ours = case.ours
    must_stop = case.releases_late_crash and case.history.settings.failure_action != "continue"
    return {
        "a release that crashes after it listens goes on": must_stop and ours.state not in STOPPED,
    }


def _of_job(case: Comparison) -> dict[str, bool]:
    ours, docker = case.ours, case.docker
    wanted = case.wanted(ours)
    new, new_on_docker = (seen.runs.count(ours.version) for seen in (ours, docker))
    return {
        "the job runs less often": len(ours.runs) < min(len(docker.runs), wanted),
        "the spec's version runs less often": new < min(new_on_docker, wanted),
        "the job runs too often": len(ours.runs) > max(len(docker.runs), wanted),
    }


def _of_command(case: Comparison) -> dict[str, bool]:
    ours, docker = case.ours, case.docker
    succeeds, succeeds_on_docker = (seen.command == "succeeds" for seen in (ours, docker))
    may_succeed = succeeds_on_docker or case.is_deployed(ours) or case.repeats_tolerantly
    must_succeed = succeeds_on_docker and case.is_deployed(docker)
    return {
        "the command does not report a success": must_succeed and not succeeds,
        "the command reports a false success": succeeds and not may_succeed,
        "the command hangs": ours.command == "hangs" and docker.command == "fails",
        "the command is refused": ours.command == "is refused" != docker.command,
    }


def _spreads_further(case: Comparison) -> bool:
    """Return whether a faulty release, which Docker has stopped, went on to more slots here."""
    version = case.step.version.number if case.step.version else case.ours.version
    if case.history.is_sound(version) or case.docker.state not in STOPPED:
        return False
    reached, at_risk = _count_slots(case.our_run, version)
    reached_on_docker, at_risk_on_docker = _count_slots(case.docker_run, version)
    first_batch = case.history.settings.parallelism or reached
    return reached > reached_on_docker and at_risk > max(at_risk_on_docker, first_batch)


def _count_slots(run: Run, version: int) -> tuple[int, int]:
    """Return how many slots have got a version: in all, and from the first failed one on.

    The second number leaves out how soon a task meets a node's fault, which is chance.
    """
    tasks = [task for seen in run for task in seen.tasks if task.version == version]
    slots = list(dict.fromkeys(task.slot for task in tasks))
    reached = max(len(slots), run[-1].serving.count(version))
    if failed := [slots.index(task.slot) for task in tasks if task.has_ended]:
        return reached, reached - min(failed)
    # If no failure was seen, only the update's state can show that there was one.
    return reached, reached if run[-1].state in STOPPED else 0


def _starts_too_often(case: Comparison, version: int) -> bool:
    """Return whether a version started more often than the step needs, and than on Docker."""
    ours, docker = case.ours, case.docker
    starts, on_docker = _starts(ours, version), _starts(docker, version)
    slots = _slots_to_start(case, version)
    if case.history.versions[version].program in LASTING:
        return starts > max(slots, on_docker)
    if on_docker > slots * _attempts(case, docker, version):
        # The number of starts in a loop depends on how long the step was observed.
        duration_ratio = max(ours.seconds / docker.seconds, 1) if docker.seconds else 1
        return starts > LOOP_FACTOR * duration_ratio * on_docker
    return starts > max(slots * _attempts(case, ours, version), on_docker)


def _starts(seen: Observation, version: int) -> int:
    """Return the starts that the programs have recorded, or the failed tasks if there are more."""
    failed = [task for task in seen.tasks if (task.version, task.state) == (version, "failed")]
    return max(seen.starts.count(version), len(failed))


def _slots_to_start(case: Comparison, version: int) -> int:
    """Return in how many slots the step has a reason to start a version."""
    ours, step = case.ours, case.step
    slots = max(case.wanted(ours), case.wanted(case.before))
    if step.interrupts:
        return 2 * slots  # the step consists of two changes
    if step.action in _REPLACING or case.history.versions[version].program not in LASTING:
        return slots
    gained = ours.serving.count(version) - case.before.serving.count(version)
    return max(gained, 0)


def _attempts(case: Comparison, seen: Observation, version: int) -> int:
    """Return how often the restart policy lets a program that ends start in a slot in one step."""
    settings = case.history.settings
    succeeds = case.history.versions[version].program in {Program.FINISHES, Program.EXITS}
    if settings.restart == "none" or (settings.restart == "on-failure" and succeeds):
        return 1
    return 1 + (settings.max_attempts or int(seen.seconds // settings.restart_delay))
