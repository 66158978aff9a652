"""Models a slot: one replica of a service, with its tasks, state and planned changes.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from manager.cluster.tasks import (
    ended_by_itself,
    has_run,
    is_active,
    is_assigned,
    is_current,
    status_time,
)
from manager.scheduler.kept_files import files_for_successor
from manager.scheduler.restarts import has_run_to_end
from manager.store import View
from swarm.model import GenericResource, Service, SlotHome, SlotState, Task, TaskState, UpdateState
from swarm.reports.rollout import RolloutWait
from swarm.settings.local_data import holds_data, is_labelled_sticky, replica_paths

EMPTY_STATE: Final = SlotState()


class SlotKey(NamedTuple):
    """Identifies a slot: by number in a replicated service or job, by node in a global one."""

    number: int = 0
    node_id: str = ""


@dataclass(slots=True, kw_only=True)
class NewTask:
    """A task to create, or a pending one (``task_id``) to assign.

    Attributes:
        node_id: the node to assign it to; empty if it is to be pending.
        error: why it has no node.
        resources: the generic resources that it gets.
        predecessor: a task that keeps running while this one is prepared, and then stops.
    """

    task_id: str = ""
    desired_state: TaskState = TaskState.READY
    node_id: str = ""
    error: str = ""
    resources: tuple[GenericResource, ...] = ()
    predecessor: Task | None = None


class Slot:
    """The tasks of one replica of a service, and the changes planned for them.

    Attributes:
        head: the slot's current task, which carries its state. None if the slot is empty.
        kept: an earlier task that keeps running until its replacement can take over.
        is_stranded: the head is kept on a node that is down, and gets no replacement.
        is_outdated: the head does not match the service's spec, or is waiting to be moved by a
            rebalance or replaced by a restart.
        is_backing_off: the head could not start, and is replaced after the restart delay.
        wait: what the slot's next task waits for before it can be created or assigned.
        move_to: the node that the slot's next task prefers, in a rebalance, restart or start.
        state: the slot's state, including planned changes.
        changes: planned versions of existing tasks, by ID.
        new: the task that needs a node, if any.
        home: the node that has the data of a sticky slot. Empty if the slot may run anywhere.
        anonymous_paths: what a new home says about the replica volumes there.
        stored_home: the home recorded in the store, if any.
        has_new_home: a task has shown where the data is, or that there is none, so ``home`` must
            now be stored.
    """

    __slots__ = (
        "_current",
        "_is_restarting",
        "anonymous_paths",
        "changes",
        "has_new_home",
        "head",
        "home",
        "is_backing_off",
        "is_outdated",
        "is_stranded",
        "kept",
        "key",
        "move_to",
        "new",
        "state",
        "stored_home",
        "tasks",
        "wait",
    )

    def __init__(self, view: View, service: Service, key: SlotKey, tasks: list[Task]) -> None:
        self.key = key
        self.tasks = tasks
        self.changes: dict[str, Task] = {}
        self.new: NewTask | None = None
        self.head: Task | None = None
        self.kept: Task | None = None
        self.wait: RolloutWait | None = None
        self.is_stranded = False
        self.home = self.move_to = ""
        self.stored_home: SlotHome | None = None
        self.anonymous_paths: tuple[str, ...] = ()
        self.is_outdated = self.is_backing_off = self.has_new_home = False
        self.state = EMPTY_STATE
        self._is_restarting = False
        current: list[Task] = []
        self._current = current
        best: tuple[object, ...] = ()
        moved = {task.slot_state.moved_task for task in tasks if task.slot_state}
        for task in tasks:
            if task.desired_state >= TaskState.REMOVE:
                continue
            matches = is_current(service, task, view.nodes.get(task.node_id))
            if matches:
                current.append(task)
            elif service.job_status is not None:
                continue  # the task belongs to an earlier iteration of the job
            rank = _rank(task, matches=matches, is_moved=matches and task.id in moved)
            if rank > best:
                best = rank
                self.head = task
                self.is_outdated = not matches
        if self.head is not None:
            self.state = self.head.slot_state or _recovered_state(service, self.head, current)
            if (
                self.state.move_to
                and not self.is_outdated
                and _is_to_move(service, self.head, self.state)
            ):
                self.is_outdated = True
                self.move_to = self.state.move_to
            elif not self.is_outdated and _is_to_restart(service, self.head, self.state):
                self.is_outdated = self._is_restarting = True
                self.move_to = self.head.node_id

    def stick(self, service: Service, stored: SlotHome | None) -> None:
        """Pin the slot to the node that has its data.

        Without a stored home, use the node where one of its tasks is running, last ran or is
        starting. Unless the service is labelled as sticky, that task must have local data.
        """
        self.stored_home = stored
        is_labelled = is_labelled_sticky(service.spec)
        started = [it for it in self.tasks if has_run(it) or it.status.state is TaskState.STARTING]
        if stored is not None and stored.node_id:
            self.home = stored.node_id
            self._review_home(service, stored, max(started, key=_evidence_of_data, default=None))
            return
        if stored is not None:  # The other tasks were stopped when the slot's home was released.
            started = list(filter(is_active, started))
        best = max(started, key=_evidence_of_data, default=None)
        if best is not None and not is_labelled:
            best = self._task_with_data(service, best, started)
        if best is not None:
            self.home = best.node_id
            self.has_new_home = has_run(best)
            self.anonymous_paths = replica_paths(service.spec, best)

    def _task_with_data(self, service: Service, last: Task, started: list[Task]) -> Task | None:
        """Return the last task if it has data, or the one to whose data a rollback returns."""
        if holds_data(service.spec, last):
            return last
        if last in self._current:
            return None
        restored = [task for task in started if task in self._current]
        best = max(restored, key=_evidence_of_data, default=None)
        return best if best is not None and holds_data(service.spec, best) else None

    def _review_home(self, service: Service, home: SlotHome, last: Task | None) -> None:
        """Correct a stored home by what its node has reported about the current spec's task."""
        if last is None or last.status.volumes is None or last.node_id != home.node_id:
            return
        if not has_run(last) or last not in self._current:
            return
        if not (is_labelled_sticky(service.spec) or holds_data(service.spec, last)):
            self.home = ""
        self.anonymous_paths = replica_paths(service.spec, last)
        self.has_new_home = not self.home or self.anonymous_paths != home.anonymous_paths

    @property
    def has_changed(self) -> bool:
        """Whether the slot has planned changes that must be stored."""
        return bool(self.changes or self.new or self.has_new_home)

    def planned(self, task: Task) -> Task:
        """Return a task with the changes planned for it."""
        return self.changes.get(task.id, task)

    def change(self, task: Task, **fields: Any) -> None:
        """Plan a change of a task's desired state, slot state or status."""
        old = self.planned(task)
        if any(getattr(old, name) != value for name, value in fields.items()):
            self.changes[task.id] = replace(old, **fields)

    def remember(self, **fields: Any) -> None:
        """Change the slot's state, and plan to store it in the slot's current task."""
        self.state = replace(self.state, **fields)
        if self.head is not None:
            self.change(self.head, slot_state=self.state)

    def retire(self, task: Task) -> None:
        """Shut a task down and keep it as history, or remove it if it never had a node."""
        state = TaskState.SHUTDOWN if is_assigned(task) else TaskState.REMOVE
        self.change(task, desired_state=max(state, task.desired_state), slot_state=None)
        if task is self.kept:
            self.kept = None

    def revert_to(self, task: Task, *, is_outdated: bool) -> None:
        """Discard the current task, and restore a kept predecessor in its place."""
        if self.head is not None:
            self.retire(self.head)
        self.head = task
        self.is_outdated = is_outdated
        self.move_to = ""
        self.state = task.slot_state or EMPTY_STATE

    def remove(self, tasks: Iterable[Task]) -> None:
        """Shut tasks down and delete them."""
        for task in tasks:
            self.change(task, desired_state=max(TaskState.REMOVE, task.desired_state))

    def add_task(self, state: SlotState) -> None:
        """Plan a new task for the slot, which takes over the slot's state."""
        if state.move_to or state.vacated or state.stopped:
            state = replace(state, move_to="", vacated=False, stopped=False)
        files_from = self._next_files()
        if state.files_from != files_from:
            state = replace(state, files_from=files_from)
        self.state = state
        self.new = NewTask()
        self.is_outdated = False
        self.is_backing_off = False
        self.wait = None

    def _next_files(self) -> str:
        """Return the ID of the task whose files the slot's next task starts with, if any."""
        is_requested = self._is_restarting or self.state.stopped
        task = (self.kept if is_requested else None) or self.head
        if task is None or not any(task is other for other in self._current):
            return ""
        return files_for_successor(task, self.state, is_requested=is_requested)

    @property
    def is_running(self) -> bool:
        """Whether the slot has a running task that is not about to be stopped."""
        return any(
            task.status.state is TaskState.RUNNING and is_active(self.planned(task))
            for task in self.tasks
        )

    @property
    def is_occupied(self) -> bool:
        """Whether the slot has a starting or running task, or is about to get one."""
        if self.new is not None or self.is_backing_off:
            return True
        head = self.head
        if head is None or self.is_stranded or head.status.state > TaskState.RUNNING:
            return False
        return self.planned(head).desired_state <= TaskState.RUNNING


def is_global(service: Service) -> bool:
    """Return whether a service or job has one slot for each node."""
    return service.spec.global_ is not None or service.spec.global_job is not None


def group_by_slot(service: Service, tasks: Iterable[Task]) -> dict[SlotKey, list[Task]]:
    """Return the tasks of a service by their slot."""
    by_node = is_global(service)
    slots: dict[SlotKey, list[Task]] = {}
    for task in tasks:
        # Stored data: beside a manager of 0.1, a pending task had its node only in the slot state.
        node_id = task.node_id or (task.slot_state or EMPTY_STATE).node_id
        key = SlotKey(0, node_id) if by_node else SlotKey(task.slot)
        slots.setdefault(key, []).append(task)
    return slots


def _evidence_of_data(task: Task) -> tuple[object, ...]:
    """Return a sort key that is highest for the task most likely to have the slot's data."""
    state = task.status.state
    is_serving = state is TaskState.RUNNING and is_active(task)
    return is_serving, has_run(task), task.meta.created_at or 0


def _is_to_move(service: Service, head: Task, state: SlotState) -> bool:
    """Return whether a running slot is marked for a rebalance that is still in progress."""
    status = service.update_status
    return (
        status is not None
        and (status.state, status.started_at) == (UpdateState.UPDATING, state.update)
        and head.status.state is TaskState.RUNNING
        and head.desired_state is TaskState.RUNNING
        and not is_labelled_sticky(service.spec)
    )


def _is_to_restart(service: Service, head: Task, state: SlotState) -> bool:
    """Return whether a restart is in progress that has yet to replace a slot's task."""
    status = service.update_status
    return (
        status is not None
        and status.restart
        and status.state is UpdateState.UPDATING
        and state.update != status.started_at
        and not has_run_to_end(service, head)
    )


def _rank(task: Task, *, matches: bool, is_moved: bool) -> tuple[object, ...]:
    """Return a sort key for the tasks of a slot. The highest is the slot's current task."""
    active = is_active(task)
    has_state = task.slot_state is not None
    # A task on a lost node becomes the current one again only through Slot.revert_to.
    is_superseded = is_moved and (task.slot_state or EMPTY_STATE).vacated
    return (
        matches and (active or has_state),
        active and not is_superseded,
        not is_moved,
        active and task.status.state is TaskState.RUNNING,
        has_state,
        task.meta.created_at or 0,
        task.id,
    )


def _recovered_state(service: Service, head: Task, current: list[Task]) -> SlotState:
    """Reconstruct the state of a slot from its task history.

    Tasks that another scheduler, such as Docker's, has created carry no slot state.
    """
    ended = sorted(
        (task for task in current if task is not head and ended_by_itself(task)), key=status_time
    )
    state = SlotState(
        restarts=len(ended),
        restarted_at=tuple(map(status_time, ended)),
    )
    status = service.update_status
    if status is None or status.completed_at is not None or head not in current:
        return state
    started_at = status.started_at or 0
    if (head.meta.created_at or 0) < started_at:
        return state
    failed = next((task for task in ended if (task.meta.created_at or 0) >= started_at), None)
    return replace(
        state,
        update=started_at,
        paced=True,
        settled_at=status_time(failed) if failed else None,
        failed_task=failed.id if failed else "",
    )
