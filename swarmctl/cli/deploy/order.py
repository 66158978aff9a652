"""Decides when a deployment submits each service, and when a crash ends it. It does no I/O.

Services also need each other in ways that ``depends_on`` does not show: a server may exit, or stay
unhealthy, until one of its dependents has a name. Compose starts such projects, because it waits
only for containers, and restarts them for as long as it takes. Times are in seconds.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

from swarmctl.cli.deploy.watch import MAX_FAILURES, Watch
from swarmctl.deploy.health import seconds_until_unhealthy
from swarmctl.deploy.plan import Start, Step
from swarmctl.deploy.specs import is_job

MIN_PATIENCE: Final = 20.0
"""Seconds without progress after which a service that is not ready may be taken for stuck."""

DOUBT_SECONDS: Final = 75.0
"""Seconds for which a service excuses the crashes of another, if it may not be starting at all.

A dependent of the crashing service may only be waiting for it, and a task that runs without
listening may be a worker. Neither must keep a broken release waiting for ever.
"""


class Order:
    """Tracks the services of one deployment.

    Args:
        steps: the steps, each after those that it depends on.
        deadline: when the deployment times out, which may be infinite.

    Attributes:
        watches: the submitted services, by name.
    """

    def __init__(self, steps: Iterable[Step], deadline: float) -> None:
        self.watches: dict[str, Watch] = {}
        self._steps = {step.service.name: step for step in steps}
        self._deadline = deadline
        self._needs: dict[str, set[str]] = {}
        """The direct and indirect dependencies of each service."""
        for name, step in self._steps.items():
            direct = step.service.dependencies
            self._needs[name] = set(direct).union(*(self._needs[other] for other in direct))
        self._submitted_at: dict[str, float] = {}
        self._done_at: dict[str, float] = {}
        self._done: set[str] = set()
        self._recoveries: Counter[str] = Counter()
        self._stuck: set[str] = set()
        """The services for which cautious dependents have stopped waiting."""

    def add(self, name: str, watch: Watch, now: float) -> None:
        """Record that a service has been submitted."""
        self.watches[name] = watch
        self._submitted_at[name] = now

    def update(self, now: float) -> None:
        """Take in the progress that the watches have seen."""
        done = {name for name, watch in self.watches.items() if watch.is_done}
        for name in done - self._done:
            self._recoveries[name] += 1
            # Without a limit, two services that crash in turn would excuse each other for ever.
            if self._recoveries[name] <= MAX_FAILURES:
                self._done_at[name] = now
                for other in self.watches.keys() - {name}:
                    self.watches[other].forget_crashes()
        self._done = done
        pending = self.watches.keys() - done
        if all(self._is_overdue(name, now) for name in pending):
            self._stuck |= pending

    def is_due(self, name: str) -> bool:
        """Return whether a service's turn has come."""
        start = self._steps[name].start
        if start is Start.EAGER:
            return self._could_start(name)
        awaited = self._needs[name] - self._stuck if start is Start.CAUTIOUS else self._needs[name]
        return self._could_start(name) and all(map(self.is_ready, awaited))

    def is_ready(self, name: str) -> bool:
        """Return whether a service has been submitted, and runs its new version."""
        return name in self.watches and self.watches[name].is_ready

    def has_dependencies(self, name: str) -> bool:
        """Return whether all direct and indirect dependencies of a service are ready."""
        return all(map(self.is_ready, self._needs[name]))

    def excuses_crashes(self, name: str, now: float) -> bool:
        """Return whether another service is on its way, for which this one may be waiting."""
        if any(self.watches[other].is_failing for other in self._needs[name]):
            return True  # If that one does not recover, its failure is the one to report.
        return any(self._may_help(other, name, now) for other in self._steps.keys() - {name})

    def _could_start(self, name: str) -> bool:
        """Return whether Compose would start a service now, and its ports are free."""
        step = self._steps[name]
        if not step.service.waits_for <= self.watches.keys():
            return False
        for other, entry in step.service.dependencies.items():
            is_plain = entry.get("condition", "service_started") == "service_started"
            has_started = other in self.watches and self.watches[other].has_started
            if not (is_plain and has_started) and not self.is_ready(other):
                return False
        return True

    def _is_overdue(self, name: str, now: float) -> bool:
        submitted_at = self._submitted_at[name]
        if now >= (submitted_at + self._deadline) / 2:  # Its dependents get the other half.
            return True
        spec = self._steps[name].service.spec
        if self.watches[name].is_failing:
            patience = MIN_PATIENCE
        elif is_job(spec) or not self.watches[name].has_started:
            patience = math.inf
        else:
            patience = max(seconds_until_unhealthy(spec), MIN_PATIENCE)
        return now - max([submitted_at, *self._done_at.values()]) >= patience

    def _may_help(self, name: str, crashing: str, now: float) -> bool:
        watch = self.watches.get(name)
        if watch is None:
            # A service that waits for readiness may be released by nothing but the crashing one.
            is_cautious = self._steps[name].start is Start.CAUTIOUS
            return self._could_start(name) if is_cautious else self.is_due(name)
        if watch.keeps_failing:
            return False
        if name in self._done:
            return watch.silent_seconds < DOUBT_SECONDS
        if crashing not in self._needs[name]:
            return True
        progress = [self._done_at.get(other, -math.inf) for other in self._needs[name]]
        return now - max(self._submitted_at[name], *progress) < DOUBT_SECONDS
