"""Decides when a service has settled, even if its tasks keep failing. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from conformance.histories.cluster import Status
from conformance.histories.model import LASTING, History, Image, Program, Task

QUIET_POLLS = 2
"""Polls without a change after which a service with nothing left to do has settled."""
CHANGE_TIMEOUT = 75
"""Seconds without a change after which a wait counts as endless. It exceeds all restart delays."""
TRANSIT_TIMEOUT = 300
"""``CHANGE_TIMEOUT`` while a task starts or stops, which can take minutes on a busy machine."""
ATTEMPTS = 2
"""Failures in one slot after which further ones are no longer a change."""
PLACEMENT_ATTEMPTS = 8
"""``ATTEMPTS`` for a task that could run elsewhere. Docker avoids a node after five failures."""


class Settling:
    """Follows a service through one step.

    Attributes:
        tasks: the tasks by ID, except those in ``past``, which were over before the step.
        changed_at: the time of the last change.
    """

    def __init__(self, history: History, past: Collection[str], *, is_repaired: bool) -> None:
        self.tasks: dict[str, Task] = {}
        self.changed_at = 0.0
        self._settings = history.settings
        self._versions = history.versions
        self._past = past
        self._is_repaired = is_repaired
        self._summary: object = None
        self._quiet_polls = 0

    def works(self, version: int) -> bool:
        """Return whether a version's program keeps running once it has started."""
        program = self._versions[version].program
        return program in LASTING or (program is Program.NEEDS_DATABASE and self._is_repaired)

    def has_settled(self, status: Status) -> bool:
        """Record the next status, and return whether the service has settled."""
        self.tasks |= {task.id: task for task in status.tasks if task.id not in self._past}
        ended = Counter((task.slot, task.version) for task in self.tasks.values() if task.has_ended)
        tasks = [task for task in status.tasks if not self._only_repeats(task, ended)]
        summary = (status.version, status.state, tasks)
        self._quiet_polls += 1
        if summary != self._summary:
            self._summary, self.changed_at, self._quiet_polls = summary, status.time, 0
        is_quiet = status.time - self.changed_at >= self._quiet_time(status, tasks)
        return is_quiet and self._quiet_polls >= QUIET_POLLS

    def _only_repeats(self, task: Task, ended: Counter) -> bool:
        """Return whether a task is just one more attempt in a slot that keeps failing."""
        if self.works(task.version) and self._has_image(task):
            return False
        is_partial = self._versions[task.version].image is Image.MANAGER_ONLY
        can_move = is_partial and self._settings.mode == "replicated"
        return ended[task.slot, task.version] >= (PLACEMENT_ATTEMPTS if can_move else ATTEMPTS)

    def _has_image(self, task: Task) -> bool:
        match self._versions[task.version].image:
            case Image.MANAGER_ONLY:
                return task.node == "manager"
            case Image.LATE:
                return self._is_repaired
            case image:
                return image is Image.EVERYWHERE

    def _quiet_time(self, status: Status, tasks: list[Task]) -> int:
        """Return the seconds for which nothing may change."""
        settings = self._settings
        if any(map(self._is_in_transit, tasks)):
            return TRANSIT_TIMEOUT
        if status.state in {"updating", "rollback_started"}:
            lacks_node = any(task.state == "pending" for task in tasks)
            return settings.delay + settings.monitor if lacks_node else CHANGE_TIMEOUT
        newest = {task.slot: task for task in tasks}.values()
        waiting = [task for task in newest if task.has_ended or task.state == "ready"]
        retries = settings.restart != "none" and not settings.max_attempts
        if retries and self._is_repaired and any(t.version == status.version for t in waiting):
            return CHANGE_TIMEOUT  # the restart delay may have grown
        return 2 * settings.restart_delay + settings.delay if waiting else 0

    def _is_in_transit(self, task: Task) -> bool:
        if is_over(task) or (task.state == "pending" and task.error):
            return False
        if task.state == "running" and not self.works(task.version):
            return True
        return task.state != task.desired


def is_over(task: Task) -> bool:
    """Return whether a task has ended, or was given up before it had a node."""
    is_abandoned = task.state in {"new", "pending"} and task.desired in {"shutdown", "remove"}
    return task.has_ended or task.state == "shutdown" or is_abandoned
