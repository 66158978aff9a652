"""The results of one step on both swarms, and the terms in which they are judged."""

from __future__ import annotations

from dataclasses import dataclass

from conformance.histories.model import NO_NODE, Action, History, Observation, Program, Run, Step
from swarm.status_messages import describe_old_version

ASPECTS = ("version", "replicas", "serving", "runs", "state", "command")
"""The fields of an observation that must be equal, unless ours is better or has a rule."""
WITHOUT_NODE = "waiting for a node that may run it"
"""What an update says if no node meets the constraints of its global service."""


@dataclass(frozen=True)
class Comparison:
    """What users see on both swarms after the same step. Both runs end with that step."""

    history: History
    our_run: Run
    docker_run: Run
    is_among_docker: bool = False
    """Both runs are Docker's, to find out how often it is worse than itself."""

    @property
    def step(self) -> Step:
        return self.history.steps[len(self.our_run) - 1]

    @property
    def ours(self) -> Observation:
        return self.our_run[-1]

    @property
    def docker(self) -> Observation:
        return self.docker_run[-1]

    @property
    def before(self) -> Observation:
        """Our result of the previous step. Before the first step, nothing runs."""
        if len(self.our_run) == 1:
            return Observation(version=0, replicas=0, serving=[])
        return self.our_run[-2]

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
            return False  # No node can run this global service.
        return (seen.runs if self.is_job else seen.serving) == [seen.version] * self.wanted(seen)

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
    def rolls_back_resumed(self) -> bool:
        """Whether the step rolls back a release that has paused again, which Docker cannot undo."""
        actions = [step.action for step in self.history.steps[: len(self.our_run)]]
        is_resumed = actions[-3:] == [Action.RELEASE, Action.UNCHANGED, Action.ROLLBACK]
        return is_resumed and self.our_run[-2].state == "paused"

    @property
    def is_covered_by_surplus(self) -> bool:
        """Whether Docker's surplus start-first tasks have kept an old one until they listened.

        Without a published port, both swarms otherwise stop it before a late listener serves.
        """
        settings, docker = self.history.settings, self.docker
        return (
            (settings.order, settings.port) == ("start-first", "")
            and self.history.versions[docker.version].program is Program.LISTENS_LATE
            and docker.starts.count(docker.version) > self.wanted(docker)
        )

    @property
    def releases_late_crash(self) -> bool:
        """Whether the step's release fails only after Docker has stopped monitoring it."""
        return self.step.version is not None and self.step.version.program is Program.CRASHES_LATE

    @property
    def reports_old_version(self) -> bool:
        """Whether our update's message has the true number of old tasks."""
        old = [version for version in self.ours.serving if version != self.ours.version]
        return describe_old_version(len(old)) in self.ours.message
