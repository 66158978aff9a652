"""Detects updates that wait for each other, as when two services swap host ports or GPUs.

Each keeps its old task until the new one has a node, so one of them has to stop first. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from manager.cluster.homes import homes_of
from manager.cluster.tasks import is_active, is_assigned, is_live, is_on_down_node
from manager.scheduler.nodes import NodeChooser
from manager.store import View
from swarm.model import Node, Task, TaskState


def first_deadlocked(view: View, tasks: Iterable[Task], now: int) -> Task | None:
    """Return the first of some tasks that is part of a cycle of waiting updates, if any.

    A task that merely waits for such a cycle is not part of it: stopping it would help nobody.
    """
    candidates = [task for task in tasks if task in view.tasks.reserving(task.node_id)]
    if not candidates:
        return None
    waiting = []
    for node in view.nodes:
        for task in view.tasks.reserving(node.id):
            if _has_pending_replacement(view, task):
                waiting.append(task)
    if len({task.service_id for task in waiting}) < 2:
        return None
    # Drop the tasks that wait for something else, and then those that wait for these.
    while any(task in waiting for task in candidates):
        blockers = {task.id: _blockers(view, task, waiting, now) for task in waiting}
        if all(blockers.values()):
            return next((task for task in candidates if _is_in_cycle(task.id, blockers)), None)
        waiting = [task for task in waiting if blockers[task.id]]
    return None


def _has_pending_replacement(view: View, task: Task) -> bool:
    is_serving = is_active(task) and is_live(task) and not is_on_down_node(view, task)
    if not is_serving or task.service_id not in view.services:
        return False
    for other in view.tasks.by_slot(task.service_id, task.slot):
        is_in_slot = bool(task.slot) or other.node_id == task.node_id
        if is_in_slot and not is_assigned(other) and other.desired_state is TaskState.READY:
            return True
    return False


def _blockers(view: View, task: Task, waiting: Sequence[Task], now: int) -> set[str]:
    """Return the IDs of other services' waiting tasks whose room a task's replacement needs.

    The result is empty if the replacement fits already, or would not fit even without them.
    """
    service = view.services.require(task.service_id)
    nodes = view.nodes.all()
    if not task.slot or task.slot in homes_of(view, service.spec):
        nodes = (view.nodes.require(task.node_id),)
    others: dict[str, set[str]] = {}
    for other in waiting:
        if other.service_id != task.service_id:
            others.setdefault(other.node_id, set()).add(other.id)
    chooser = NodeChooser(view, service, now, {})

    def fits(node: Node, stopping: Collection[str]) -> bool:
        nonlocal chooser
        kept = [task.id] if node.id == task.node_id else []
        if chooser.choose_in_place(node, stopping={task.id, *stopping}, kept=kept) is None:
            return False
        chooser = NodeChooser(view, service, now, {})  # The old chooser has reservations.
        return True

    blockers: set[str] = set()
    for node in nodes:
        if fits(node, ()):
            return set()
        needed = others.get(node.id, set())
        if needed and fits(node, needed):
            for other_id in sorted(needed):
                if fits(node, needed - {other_id}):
                    needed.remove(other_id)
            blockers |= needed
    return blockers


def _is_in_cycle(task_id: str, blockers: Mapping[str, set[str]]) -> bool:
    """Return whether a task waits, directly or through others, for itself."""
    reached: set[str] = set()
    found = blockers.get(task_id, set())
    while found:
        reached |= found
        found = {blocker for other in found for blocker in blockers[other]} - reached
    return task_id in reached
