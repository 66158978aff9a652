"""Detects updates that wait for each other, as when two services swap host ports or GPUs.

Each keeps its old task until the new one has a node, so one of them has to stop first. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from manager.cluster.homes import homes_of
from manager.cluster.tasks import is_active, is_assigned, is_live, is_on_down_node
from manager.scheduler.nodes import NodeChooser
from manager.store import View
from swarm.model import Task, TaskState


def is_deadlocked(view: View, task: Task, now: int) -> bool:
    """Return whether a task's pending replacement can get a node only if the task stops first."""
    if task not in view.tasks.reserving(task.node_id):
        return False
    waiting = []
    for node in view.nodes:
        for other in view.tasks.reserving(node.id):
            if _has_pending_replacement(view, other):
                waiting.append(other)
    if len({other.service_id for other in waiting}) < 2:
        return False
    # Drop the tasks that wait for something else, and then those that wait for these.
    while task in waiting:
        remaining = [other for other in waiting if _waits_only_for(view, other, waiting, now)]
        if len(remaining) == len(waiting):
            return True
        waiting = remaining
    return False


def _has_pending_replacement(view: View, task: Task) -> bool:
    is_serving = is_active(task) and is_live(task) and not is_on_down_node(view, task)
    if not is_serving or task.service_id not in view.services:
        return False
    for other in view.tasks.by_slot(task.service_id, task.slot):
        is_in_slot = bool(task.slot) or other.node_id == task.node_id
        if is_in_slot and not is_assigned(other) and other.desired_state is TaskState.READY:
            return True
    return False


def _waits_only_for(view: View, task: Task, waiting: Sequence[Task], now: int) -> bool:
    """Return whether a task's replacement is blocked only by other services' waiting tasks."""
    others = [other.id for other in waiting if other.service_id != task.service_id]
    return _fits(view, task, others, now) and not _fits(view, task, [], now)


def _fits(view: View, task: Task, stopping: Sequence[str], now: int) -> bool:
    """Return whether a task's replacement would get a node if some other tasks stopped."""
    service = view.services.require(task.service_id)
    nodes = view.nodes.all()
    if not task.slot or task.slot in homes_of(view, service.spec):
        nodes = (view.nodes.require(task.node_id),)
    chooser = NodeChooser(view, service, now, {})
    for node in nodes:
        kept = [task.id] if node.id == task.node_id else []
        if chooser.choose_in_place(node, stopping={task.id, *stopping}, kept=kept):
            return True
    return False
