"""Describes this node's tasks for the keeper, one change at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from agent.keeper.orders import StoppableTask
from agent.tasks.container import Observed
from swarm.model import Task, TaskState
from swarm.settings.stop_grace import stop_grace_of
from swarm.specs import container_of


class StoppableTasks:
    """The tasks that the keeper may have to stop.

    Args:
        earlier: the descriptions that an earlier daemon has left, by task ID.
        task: returns an assigned task, given its ID.
        container: returns the last observed container of a task, given the task's ID.
        is_visible: returns whether a task's process is in its last known directory.
    """

    def __init__(
        self,
        earlier: Mapping[str, StoppableTask],
        task: Callable[[str], Task | None],
        container: Callable[[str], Observed | None],
        is_visible: Callable[[StoppableTask], bool],
    ) -> None:
        self.by_id = dict(earlier)
        self._task = task
        self._container = container
        self._is_visible = is_visible
        self._root: Path | None = None
        self._unseen: dict[str, Observed | None] = {}
        """The containers whose processes were not found, by task ID.

        A task makes no report when it gets a process, so these are compared at every update.
        """

    def update(self, changed: Iterable[str], engine_root: Path) -> bool:
        """Describe the tasks with these IDs again, and return whether any description differs."""
        due = set(changed)
        if engine_root != self._root:
            self._root = engine_root
            due.update(self.by_id)
        for task_id, observed in self._unseen.items():
            if self._container(task_id) != observed:
                due.add(task_id)
        differs = False
        for task_id in sorted(due):
            before = self.by_id.get(task_id)
            self._update_task(task_id, engine_root)
            differs |= self.by_id.get(task_id) != before
        return differs

    def _update_task(self, task_id: str, engine_root: Path) -> None:
        self._unseen.pop(task_id, None)
        task = self._task(task_id)
        if task is None or not _may_run(task):
            self.by_id.pop(task_id, None)
            return
        observed = self._container(task_id)
        known = _describe(self.by_id.get(task_id), task, observed, engine_root)
        if known.container_id and not known.is_visible:
            if self._is_visible(known):
                known = replace(known, is_visible=True)
            else:
                self._unseen[task_id] = observed
        self.by_id[task_id] = known


def _may_run(task: Task) -> bool:
    return task.spec.attachment is None and task.status.state <= TaskState.RUNNING


def _describe(
    known: StoppableTask | None, task: Task, observed: Observed | None, engine_root: Path
) -> StoppableTask:
    """Describe a task for the keeper. ``known`` may come from an earlier daemon."""
    if observed is None and known is not None and known.container_id:
        return known
    container = observed or task.status.container
    if task.desired_state < TaskState.RUNNING:
        container = None
    root = Path("/") if task.spec.container is None else engine_root
    return StoppableTask(
        container_id=container.container_id if container else "",
        directory=str(root / f"proc/{container.pid if container else 0}"),
        stop_signal=(observed and observed.stop_signal) or container_of(task.spec).stop_signal,
        grace=stop_grace_of(task),
        is_visible=known is not None and known.is_visible,
    )
