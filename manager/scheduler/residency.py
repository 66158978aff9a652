"""Decides whether a task may stay on its node. This module does no I/O."""

from __future__ import annotations

from dataclasses import replace

from manager.cluster.devices import has_lost_access, why_not_offered
from manager.cluster.tasks import is_active, is_started
from manager.scheduler.capacity import Capacity
from manager.scheduler.context import Context
from manager.scheduler.nodes import has_lost_engine
from manager.scheduler.slots import Slot
from swarm.model import Node, NodeAvailability, Task, TaskState
from swarm.presence import meaning_of
from swarm.scheduler.constraints import is_well_formed, satisfies
from swarm.specs import resources_of


class Residency:
    """Judges the tasks of one service by the state of their nodes."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._view = context.view
        self._service = context.service
        self._update = context.update
        self._satisfied: dict[str, bool] = {}

    def is_reachable(self, slot: Slot) -> bool:
        """Return whether the node of a slot's current task takes orders."""
        node = self._view.nodes.get(slot.head.node_id) if slot.head else None
        return meaning_of(node).takes_orders

    def is_serving(self, task: Task) -> bool:
        """Return whether a task is running, and neither an order nor its node ends that."""
        return (
            is_active(task)
            and task.status.state is TaskState.RUNNING
            and (not self.is_lost(task) or self.may_linger(task))
            and not self.must_leave(task)
        )

    def is_stranded(self, task: Task) -> bool:
        """Return whether a task may still be running while its node or its engine is down.

        Tasks on a drained node do not count.
        """
        node = self._view.nodes.get(task.node_id)
        return (
            is_started(task)
            and node is not None
            and (not meaning_of(node).runs_tasks or has_lost_engine(node, task))
            and node.spec.availability is not NodeAvailability.DRAIN
        )

    def may_keep(self, slot: Slot, task: Task) -> bool:
        """Return whether a task may keep running until its replacement can take over."""
        if self.is_stranded(task):
            return slot.home in {"", task.node_id}
        return self.is_serving(task)

    def may_linger(self, task: Task) -> bool:
        """Return whether a task may stay on its drained node until another one takes over."""
        is_wanted = self._context.start_first or task.id == self._context.spared_task
        return is_wanted and self.is_leaving_drained_node(task)

    def is_leaving_drained_node(self, task: Task) -> bool:
        """Return whether a task is on a working node that is drained, and can move to another."""
        node = self._view.nodes.get(task.node_id)
        return (
            node is not None
            and node.spec.availability is NodeAvailability.DRAIN
            and meaning_of(node).runs_tasks
            and self._service.spec.replicated is not None
            and not self._context.is_tied(task)
        )

    def is_lost(self, task: Task) -> bool:
        """Return whether a task's node is removed, down or drained, or has lost its engine."""
        node = self._view.nodes.get(task.node_id)
        return node is None or is_gone(node) or self.is_stranded(task)

    def allows(self, node: Node) -> bool:
        """Return whether the service's constraints let its tasks stay on a node."""
        if node.id not in self._satisfied:
            placement = self._service.spec.task.placement
            self._satisfied[node.id] = satisfies(placement, node) or not is_well_formed(placement)
        return self._satisfied[node.id]

    def must_leave(self, task: Task) -> bool:
        """Return whether a task must be evicted from its node.

        That is the case if the node no longer meets the task's constraints, offers its devices, or
        has enough resources for it.
        """
        node = self._view.nodes.get(task.node_id)
        if node is None or is_gone(node) or node.spec.availability is NodeAvailability.PAUSE:
            return False
        if shortage(node, task):
            return True
        if self.allows(node):
            return False
        # New constraints apply as the rolling update proceeds.
        is_updating = self._update.is_active or self._update.is_paused
        return not (is_updating and satisfies(task.spec.placement, node))


def shortage(node: Node, task: Task) -> str:
    """Describe what a node no longer provides for a task; empty if nothing is missing."""
    if has_lost_access(node.description, task):
        return why_not_offered(node.description, task.service_annotations.labels) or ""
    if task.spec.resources and node.description and node.description.resources:
        reserved = replace(resources_of(task.spec).reservations, generic=())
        if Capacity(node, ()).select(reserved) is None:
            return "has less CPU or memory than the task reserves"
    return ""


def is_gone(node: Node) -> bool:
    """Return whether a node is down or drained."""
    return not meaning_of(node).runs_tasks or node.spec.availability is NodeAvailability.DRAIN
