"""Compares the results of one step, and defines which results are worse than Docker's."""

from __future__ import annotations

from dataclasses import dataclass

from conformance.histories.model import NO_NODE, Action, History, Observation, Program, Step
from swarm.compat_messages import describe_old_version

ASPECTS = ("version", "replicas", "serving", "runs", "state", "command")
"""The fields of an observation that must be equal, unless a rule says otherwise."""
WITHOUT_TASK = "completed without a task"
"""What an update says if no node meets the constraints of its global service."""


@dataclass(frozen=True)
class Comparison:
    """What users see on both swarms after the same step."""

    history: History
    step: Step
    ours: Observation
    docker: Observation

    @property
    def is_job(self) -> bool:
        """Whether the service's program is meant to finish. Only then do its runs count."""
        return self.history.versions[0].program is Program.FINISHES

    @property
    def differences(self) -> set[str]:
        aspects = [name for name in ASPECTS if name != "runs" or self.is_job]
        return {name for name in aspects if getattr(self.ours, name) != getattr(self.docker, name)}

    def wanted(self, seen: Observation) -> int:
        """Return how many tasks the service should have."""
        if seen.replicas is not None:
            return seen.replicas
        if self.history.settings.mode == "replicated-job":
            return self.history.steps[0].replicas
        constraint = self.history.versions[seen.version].constraint
        if constraint == NO_NODE:
            return 0
        return 1 if constraint or self.step.action is Action.DRAIN else 2

    def is_deployed(self, seen: Observation) -> bool:
        """Return whether the spec's version, and no other, serves or has run in every slot."""
        if seen.replicas is None and not self.wanted(seen):
            # A documented loss: this success is kept for scripts, although Docker reports none.
            return not seen.serving and WITHOUT_TASK in seen.message
        return (seen.runs if self.is_job else seen.serving) == [seen.version] * self.wanted(seen)

    def harm(self) -> str:
        """Return how our result is worse than Docker's, if it is. No rule can accept that."""
        ours, docker = self.ours, self.docker
        wanted = self.wanted(ours)
        new, new_on_docker = (seen.serving.count(ours.version) for seen in (ours, docker))
        old = len(ours.serving) - new
        runs, runs_on_docker = len(ours.runs), len(docker.runs)
        new_runs, new_runs_on_docker = (seen.runs.count(ours.version) for seen in (ours, docker))
        succeeds, succeeds_on_docker = (seen.command == "succeeds" for seen in (ours, docker))
        release = self.step.version
        is_undone = release and docker.version == release.number and ours.version != release.number
        harms = {
            "the service does not settle": not ours.is_settled,
            "fewer tasks serve": len(ours.serving) < min(len(docker.serving), wanted),
            "too many tasks serve": len(ours.serving) > max(len(docker.serving), wanted),
            "fewer tasks serve the spec's version": new < min(new_on_docker, wanted),
            "a release that works is rolled back": is_undone and self.is_deployed(docker),
            "the job runs less often": self.is_job and runs < min(runs_on_docker, wanted),
            "the spec's version runs less often": (
                self.is_job and new_runs < min(new_runs_on_docker, wanted)
            ),
            "the job runs too often": self.is_job and runs > max(runs_on_docker, wanted),
            "the update's message hides an old version": (
                old and ours.serving != docker.serving and not self.reports_old_version
            ),
            "the command does not report a success": (
                succeeds_on_docker and not succeeds and self.is_deployed(docker)
            ),
            "the command reports a false success": (
                succeeds
                and not (succeeds_on_docker or self.is_deployed(ours) or self.repeats_tolerantly)
            ),
            "the command hangs": ours.command == "hangs" and docker.command == "fails",
            "the command is refused": ours.command == "is refused" != docker.command,
        }
        return next((harm for harm, is_found in harms.items() if is_found), "")

    @property
    def repeats_tolerantly(self) -> bool:
        """Whether an update that ignores failures is repeated, and only Docker's never ends."""
        ours, docker = self.ours, self.docker
        return (
            self.step.action is Action.UNCHANGED
            and self.history.settings.failure_action == "continue"
            and (ours.state, docker.state, docker.command) == ("completed", "", "hangs")
            and ours.serving == docker.serving
            and self.reports_old_version
        )

    @property
    def reports_old_version(self) -> bool:
        """Whether our update's message has the true number of old tasks."""
        old = [version for version in self.ours.serving if version != self.ours.version]
        return describe_old_version(len(old)) in self.ours.message
