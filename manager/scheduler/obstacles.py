"""Finds what keeps a slot's new task from getting any node. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from manager.cluster.tasks import is_active, is_assigned, is_on_down_node
from manager.scheduler.slots import Slot
from manager.scheduler.volumes import why_wait
from manager.store import View, name_of
from swarm.model import Service, Task
from swarm.presence import is_disconnected, meaning_of
from swarm.reports.rollout import RolloutWait, WaitCause


class Obstacles:
    """The reasons not to look for a node yet, for the slots of one service.

    Args:
        view: the state of the cluster.
        service: the service.
        slots: its slots.
        may_be_running: returns whether a task may still run, or be about to.
        start_first: a task does not wait for the earlier ones in its slot.
    """

    def __init__(
        self,
        view: View,
        service: Service,
        slots: Sequence[Slot],
        may_be_running: Callable[[Task], bool],
        *,
        start_first: bool,
    ) -> None:
        self._view = view
        self._may_be_running = may_be_running
        self._start_first = start_first
        self._writers = why_wait(view, service, may_be_running)
        self._are_returning = any(map(_is_returning, slots))

    def of(self, slot: Slot) -> RolloutWait | None:
        return (
            self._writers.get(None)
            or self._writers.get(slot.key.number)
            or self._why_unconfirmed(slot)
            or self._why_expected_back(slot)
        )

    def _why_unconfirmed(self, slot: Slot) -> RolloutWait | None:
        """Name a disconnected node that has yet to discard an earlier replacement, if any.

        Until it does, a new task could not start, so the kept task must not stop for one.
        """
        if slot.kept is None or self._start_first:
            return None
        for task in slot.tasks:
            if task is slot.kept or not self._may_be_running(task):
                continue
            node = self._view.nodes.require(task.node_id)
            if is_disconnected(node):
                name = name_of(node) or node.id
                text = f"waiting for node {name} to discard task {task.id}: {node.status.message}"
                return RolloutWait(WaitCause.NODE, text, node_id=node.id)
        return None

    def _why_expected_back(self, slot: Slot) -> RolloutWait | None:
        """Return why a task on a node that is down is not replaced yet, if it is not.

        The first node to reconnect after a partition must not take over the tasks of all the
        others.
        """
        if slot.kept is None or slot.home or not is_on_down_node(self._view, slot.kept):
            return None
        node = self._view.nodes.require(slot.kept.node_id)
        if not meaning_of(node).loses_tasks:
            cause = "the managers lost many nodes at once"
        elif self._are_returning and _was_pending(slot):
            cause = "other nodes are just returning"
        else:
            return None
        text = (
            f"waiting for node {name_of(node) or node.id}, which may still run this replica,"
            f" because {cause}; drain the node to replace its tasks now"
        )
        return RolloutWait(WaitCause.NODE, text, node_id=node.id)


def _is_returning(slot: Slot) -> bool:
    """Return whether a slot's current task is on a node that has only just returned."""
    head = slot.head
    return slot.state.vacated and not slot.is_stranded and head is not None and is_active(head)


def _was_pending(slot: Slot) -> bool:
    """Return whether the task that needs a node was created by an earlier plan."""
    if slot.new is not None:
        return bool(slot.new.task_id)
    return slot.head is not None and not is_assigned(slot.head)
