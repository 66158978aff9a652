"""Begins the update of outdated slots, and words the update's status. This module does no I/O."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.services import UpdateKind
from manager.cluster.tasks import is_active
from manager.scheduler.absent_nodes import awaited_node, left_out
from manager.scheduler.context import Context
from manager.scheduler.handover import Handover
from manager.scheduler.old_version import find_old_version
from manager.scheduler.phases import UpdatePhase
from manager.scheduler.residency import Residency
from manager.scheduler.slots import Slot, is_global
from manager.scheduler.updates import Update
from swarm.model import NodeAvailability, TaskState, UpdateStatus
from swarm.presence import is_disconnected
from swarm.reports.rollout import RolloutWait, WaitCause

NO_NODE_WAIT: Final = RolloutWait(WaitCause.PLACEMENT, "waiting for a node that may run it")


class Roller:
    """Carries out the rolling update of one service."""

    def __init__(self, context: Context, residency: Residency) -> None:
        self._context = context
        self._view = context.view
        self._service = context.service
        self._now = context.now
        self._plan = context.plan
        self._update = context.update
        self._residency = residency

    def roll(self, slots: list[Slot], handover: Handover) -> None:
        """Update as many outdated slots as the parallelism allows, starting with idle ones."""
        outdated = [slot for slot in slots if slot.is_outdated and self._may_update(slot)]
        if not outdated:
            return
        outdated.sort(
            key=lambda slot: (
                slot.is_running,
                not slot.state.vacated,
                not self._residency.is_reachable(slot),
            )
        )
        stalled = sum(map(self._is_stalled, slots))
        room = self._update.room(slots, self._plan, is_serving=True) - stalled
        if not self._context.start_first:
            # Slots that wait for a broken one must not keep it from being repaired.
            slots = [slot for slot in slots if slot.kept is None or slot.is_outdated]
        idle_room = self._update.room(slots, self._plan, is_serving=False) - stalled
        for updated, slot in enumerate(outdated):
            is_serving = handover.is_serving(slot)
            if updated >= (room if is_serving else idle_room):
                break
            if is_serving and not self._context.start_first and not handover.reserve(slot):
                break
            self._update_slot(slot)

    def _is_stalled(self, slot: Slot) -> bool:
        """Return whether an earlier update took a slot down, and its node has not reconnected."""
        is_taken_down = slot.state.paced and self._update.phase(slot) is UpdatePhase.INTERRUPTED
        return is_taken_down and slot.is_occupied and not self._may_update(slot)

    def _update_slot(self, slot: Slot) -> None:
        slot.kept = None
        for task in slot.tasks:
            if slot.kept is None and self._residency.may_keep(slot, slot.planned(task)):
                slot.kept = task
            elif is_active(task) or task.slot_state is not None:
                slot.retire(task)
        if slot.move_to and slot.head is not None:
            slot.change(slot.head, slot_state=None)
            slot.add_task(self._update.moved_state(slot.state, slot.head.id))
        else:
            slot.add_task(self._update.first_state(paced=True))

    def _may_update(self, slot: Slot) -> bool:
        if not self._update.applies_to(slot):
            return False
        # The slot of a global service can be updated only while its node is reachable.
        return not slot.key.node_id or self._residency.is_reachable(slot)

    def update_status(self, handover: Handover) -> UpdateStatus | None:
        """Return the update's new status if it has completed, or its message has changed."""
        service = self._service
        survey = self._plan.survey
        awaited = awaited_node(self._view, self._update, survey.involved) or self._missing_node()
        completed = None if awaited else self._update.completion(survey.involved, self._plan)
        if completed is None:
            survey.obstacle = awaited or handover.obstacle()
        else:
            message = completed.message + left_out(self._view, survey.slots)
            service = replace(service, update_status=replace(completed, message=message))
        survey.old_version = find_old_version(self._view, service, survey, self._now)
        status = Update(service, self._now).explained(survey.obstacle, survey.old_version)
        return None if status == self._service.update_status else status

    def _missing_node(self) -> RolloutWait | None:
        """Return the wait of a global service's update or rollback that no node can run."""
        survey = self._plan.survey
        if not (self._update.is_active and is_global(self._service)):
            return None
        if UpdateKind.of(self._service) not in {UpdateKind.UPDATE, UpdateKind.ROLLBACK}:
            return None
        return None if survey.wanted or survey.frozen else NO_NODE_WAIT

    def is_postponed(self, slot: Slot) -> bool:
        """Return whether a frozen slot has a task that an update must count, and wait for.

        As in Docker, an update leaves out the nodes that are paused.
        """
        node = self._view.nodes.require(slot.key.node_id)
        is_paused = node.spec.availability is NodeAvailability.PAUSE
        has_process = any(task.status.state is TaskState.RUNNING for task in slot.tasks)
        is_involved = has_process or (slot.is_occupied and not slot.is_outdated)
        return is_disconnected(node) and not is_paused and is_involved
