"""Decides whether a deployed service runs its new version, is on its way, or has failed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from swarm.contract import SCHEDULE_LABEL
from swarm.docker.convert import Json
from swarm.errors import PreconditionError
from swarmctl.cli.services.wait import MONITOR, progress

MAX_FAILURES: Final = 4
"""Failures of one replica that fail a deployment. Applications often exit until a peer is up."""
STALL_SECONDS: Final = 3.0
"""Time that the scheduler gets to replace a failed task, before the failure counts as final."""


def is_live(task: Json) -> bool:
    """Return whether a task runs or is going to."""
    has_ended = task["Status"]["State"] in {
        "complete",
        "failed",
        "rejected",
        "shutdown",
        "orphaned",
    }
    return not has_ended and task["DesiredState"] not in {"shutdown", "remove"}


class Watch:
    """Follows one service during a deployment.

    Args:
        submitted: the service as it was stored by the deployment, or found unchanged.
        earlier: its tasks before that. Their past failures do not count.
        is_settled: whether its running tasks have already outlasted the monitoring period.

    Attributes:
        text: the service's progress.
        is_ready: whether all its tasks run the new version, or its job has completed.
        is_done: whether it has also been ready for its monitoring period.
        suspect: the task that best explains a failure or a delay, if any.
    """

    def __init__(self, submitted: Json, earlier: Sequence[Json], *, is_settled: bool) -> None:
        self.service_id: str = submitted["ID"]
        self.text = ""
        self.is_ready = False
        self.is_done = False
        self.suspect: Json | None = None
        self._spec = submitted["Spec"]
        self._is_job = any(mode.endswith("Job") for mode in self._spec["Mode"])
        self._past = {task["ID"] for task in earlier if not is_live(task)}
        self._earlier = {task["ID"] for task in earlier}
        self._failures: dict[str, Json] = {}
        self._running_since: dict[str, float] = {}
        self._stalled_since: float | None = None
        if is_settled:
            for task in earlier:
                if task["Status"]["State"] == "running":
                    self._running_since[task["ID"]] = float("-inf")

    def observe(
        self, service: Json, current: Sequence[Json], tasks: Sequence[Json], now: float
    ) -> None:
        """Take in a service, its up-to-date tasks, and all its tasks. ``now`` is in seconds.

        Raises:
            PreconditionError: the new version has failed.
        """
        self.is_ready = self.is_done = False
        if self._is_job and SCHEDULE_LABEL in self._spec["Labels"]:
            self.text = "scheduled"
            self.is_ready = self.is_done = True
            return
        live = [task for task in current if is_live(task)]
        # After a rollback, the tasks that caused it are no longer up to date.
        new = [task for task in tasks if task["ID"] not in self._earlier]
        self._record_failures([*current, *new])
        waiting = [task for task in live if task["Status"]["State"] != "running"]
        self.suspect = next(iter([*reversed(self._failures.values()), *waiting, *live]), None)
        state = service.get("UpdateStatus", {}).get("State", "")
        if service["Spec"] != self._spec:
            self._handle_other_spec(state)
            return
        # The spec is the wanted one, even if an earlier rollback has restored it.
        status = progress(service, current if self._is_job else live, is_rollback=True)
        self.text = status.text
        for task_id in status.running:
            self._running_since.setdefault(task_id, now)
        self.is_ready = status.is_done
        monitor = (self._spec.get("UpdateConfig", {}).get("Monitor") or MONITOR) / 1e9
        ages = [now - self._running_since[task_id] for task_id in status.running]
        self.is_done = self.is_ready and all(age >= monitor for age in ages)
        wanted = 1 if self._is_job else max(1, service["ServiceStatus"]["DesiredTasks"])
        is_stalled = not self.is_ready and len(live) < wanted and state != "updating"
        self._check_failures(now, is_stalled=is_stalled)

    def _record_failures(self, tasks: Sequence[Json]) -> None:
        for task in tasks:
            state = task["Status"]["State"]
            has_exited = state == "complete" and not self._is_job
            if task["ID"] not in self._past and (has_exited or state in {"failed", "rejected"}):
                self._failures[task["ID"]] = task

    def _handle_other_spec(self, state: str) -> None:
        if state == "rollback_started":
            self.text = "rolling back"
        elif state == "rollback_completed":
            raise PreconditionError("the update failed, and was rolled back")
        elif state == "rollback_paused":
            raise PreconditionError("the update failed, and so did its rollback")
        else:
            raise PreconditionError("something else changed the service during the deployment")

    def _check_failures(self, now: float, *, is_stalled: bool) -> None:
        slots = Counter(task.get("Slot") or task.get("NodeID") for task in self._failures.values())
        if not self._is_job and max(slots.values(), default=0) >= MAX_FAILURES:
            raise PreconditionError(f"a replica has stopped {MAX_FAILURES} times")
        if not (is_stalled and self._failures):
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        elif now - self._stalled_since >= STALL_SECONDS:
            if self._is_job:
                raise PreconditionError("the job failed")
            raise PreconditionError("a task has stopped, and its restart policy starts no other")
