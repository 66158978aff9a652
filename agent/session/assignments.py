"""The tasks that managers assigned to this node.

A stream starts with the complete list. Each later message has changes and names the message before it. A gap
cannot be filled within the stream, so it ends the session.
"""

from __future__ import annotations

from dataclasses import replace

from agent.session.events import (
    AssignmentsComplete,
    AssignmentsUpdate,
    FileKey,
    InputRejected,
    SessionRejectReason,
    TaskAssigned,
    TaskRemoved,
)
from swarm.errors import WireError
from swarm.model import Meta, Task, TaskStatus

AssignmentEvent = TaskAssigned | TaskRemoved | AssignmentsComplete | InputRejected


class GapError(WireError):
    """A message does not follow the last one."""


class Assignments:
    def __init__(self, node_id: str) -> None:
        self.tasks: dict[str, Task] = {}
        self.files: dict[FileKey, bytes] = {}
        self.templated: frozenset[FileKey] = frozenset()
        self._node_id = node_id
        self._position: str | None = None  # ``results_in`` of the stream's last message

    def stream_opened(self) -> None:
        """Expect a complete list next; the tasks stay until then."""
        self._position = None

    def apply(self, update: AssignmentsUpdate) -> list[AssignmentEvent]:
        """Apply a message and return what changed.

        Raises:
            GapError: the message does not follow the last one.
        """
        if update.complete:
            if self._position is not None and update.applies_to:
                raise GapError("a complete assignment list claims to follow another message")
        elif self._position is None or update.applies_to != self._position:
            raise GapError(
                f"assignments follow {update.applies_to!r:.40}, this node is at {self._position!r:.40}"
            )
        self._position = update.results_in
        files = {**({} if update.complete else self.files), **update.files}
        self.files = {key: data for key, data in files.items() if data is not None}
        self.templated = (self.templated.difference(update.files) | update.templated).intersection(
            self.files
        )
        events: list[AssignmentEvent] = []
        for change in update.changes:
            events += (
                self._remove(change.task_id) if change.task is None else self._put(change.task)
            )
        if update.complete:
            listed = {change.task_id for change in update.changes if change.task is not None}
            for task_id in [known for known in self.tasks if known not in listed]:
                events += self._remove(task_id)
            events.append(AssignmentsComplete())
        return events

    def _remove(self, task_id: str) -> list[AssignmentEvent]:
        return [TaskRemoved(task_id=task_id)] if self.tasks.pop(task_id, None) else []

    def _put(self, task: Task) -> list[AssignmentEvent]:
        if task.node_id not in {"", self._node_id}:
            return [InputRejected(reason=SessionRejectReason.OTHER_NODE, detail=task.id)]
        old = self.tasks.get(task.id)
        if old is not None:
            if task.desired_state < old.desired_state:
                return [InputRejected(reason=SessionRejectReason.STATE_GOES_DOWN, detail=task.id)]
            if _without_status(task) == _without_status(old):
                return []
        self.tasks[task.id] = task
        return [TaskAssigned(task=task)]


def _without_status(task: Task) -> Task:
    """Return the task without the fields that change whenever this node reports its state."""
    return replace(task, status=TaskStatus(), meta=Meta())
