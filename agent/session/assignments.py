"""The tasks that managers assigned to this node.

A stream starts with the complete list. Each later message has changes and names the message before
it. A gap cannot be filled within the stream, so it ends the session.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from agent.session.events import (
    AssignmentsComplete,
    AssignmentsUpdate,
    File,
    FileKey,
    InputRejected,
    TaskAssigned,
    TaskRemoved,
)
from swarm.errors import WireError
from swarm.model import Meta, Task, TaskStatus

AssignmentEvent = TaskAssigned | TaskRemoved | AssignmentsComplete | InputRejected


class GapError(WireError):
    """Raised when an assignments message is out of sequence."""


class Assignments:
    """The tasks, secrets and configs currently assigned to this node."""

    def __init__(self, node_id: str) -> None:
        self.tasks: dict[str, Task] = {}
        self.files: dict[FileKey, File] = {}
        self.is_complete = False  # a manager has listed all tasks since the agent started
        self._node_id = node_id
        self._position: str | None = None  # ``results_in`` of the stream's last message

    def stream_opened(self) -> None:
        """Expect a complete task list next, and keep the current tasks until it arrives."""
        self._position = None

    def apply(self, update: AssignmentsUpdate) -> list[AssignmentEvent]:
        """Apply an assignments message, and return the resulting events.

        Raises:
            GapError: the message does not follow the last one.
        """
        if update.complete:
            if self._position is not None and update.applies_to:
                raise GapError("a complete assignment list claims to follow another message")
        elif self._position is None or update.applies_to != self._position:
            raise GapError(
                f"assignments follow {update.applies_to!r:.40},"
                f" this node is at {self._position!r:.40}"
            )
        self._position = update.results_in
        files: dict[FileKey, File | None] = {}
        if not update.complete:
            files.update(self.files)
        files.update(update.files)
        self.files = {key: file for key, file in files.items() if file is not None}
        events: list[AssignmentEvent] = []
        for task_id, task in update.tasks.items():
            events += self._remove(task_id) if task is None else self._put(task)
        if update.complete:
            for task_id in [known for known in self.tasks if known not in update.tasks]:
                events += self._remove(task_id)
            self.is_complete = True
            events.append(AssignmentsComplete())
        return events

    def advance(self, statuses: Mapping[str, TaskStatus]) -> None:
        """Give tasks the statuses, by task ID, unless the managers have sent a later state."""
        for task_id, status in statuses.items():
            task = self.tasks.get(task_id)
            if task is not None and status.state >= task.status.state:
                self.tasks[task_id] = replace(task, status=status)

    def _remove(self, task_id: str) -> list[AssignmentEvent]:
        if self.tasks.pop(task_id, None) is None:
            return []
        return [TaskRemoved(task_id=task_id)]

    def _put(self, task: Task) -> list[AssignmentEvent]:
        if task.node_id not in {"", self._node_id}:
            return [InputRejected(reason=f"task {task.id} belongs to another node")]
        old = self.tasks.get(task.id)
        if old is not None:
            if task.desired_state < old.desired_state:
                return [InputRejected(reason=f"the desired state of task {task.id} went back")]
            if _without_status(task) == _without_status(old):
                return []
        self.tasks[task.id] = task
        return [TaskAssigned(task=task)]


def _without_status(task: Task) -> Task:
    """Return the task without the fields that change whenever this node reports its state."""
    return replace(task, status=TaskStatus(), meta=Meta())
