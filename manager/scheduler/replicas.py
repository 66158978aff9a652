"""Decides which slots a service has. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import chain, count, islice
from typing import Final

from manager.cluster.nodes import can_run
from manager.cluster.service_addressing import has_stable_slots
from manager.cluster.tasks import (
    has_completed_job,
    is_active,
    is_assigned,
    is_current,
    is_live,
    runtime_of,
)
from manager.scheduler.context import Context
from manager.scheduler.residency import Residency, is_gone
from manager.scheduler.slots import Slot, SlotKey, is_global
from swarm.docker.jobs import job_size
from swarm.model import NodeAvailability, TaskState
from swarm.presence import is_disconnected
from swarm.scheduler.constraints import is_well_formed

MAX_NEW_SLOTS: Final = 2000
"""Maximum number of slots that one plan adds, including those still waiting for a node.

This bounds the cost of a plan, however many replicas are requested.
"""


class Replicas:
    """Adds and removes the slots of one service."""

    def __init__(self, context: Context, residency: Residency) -> None:
        self._context = context
        self._view = context.view
        self._service = context.service
        self._now = context.now
        self._plan = context.plan
        self._update = context.update
        self._residency = residency

    def numbered_slots(self, slots: dict[SlotKey, Slot]) -> list[Slot]:
        """Return the existing slots that are to stay, and remove the others."""
        replicated = self._service.spec.replicated
        if replicated is None:
            return [slot for slot in slots.values() if slot.head is not None]
        used = [slot for slot in slots.values() if slot.head is not None and slot.key.number]
        if (unnumbered := slots.get(SlotKey(0, ""))) is not None:  # another scheduler's tasks
            unnumbered.remove(task for task in unnumbered.tasks if self._residency.is_lost(task))
        if has_stable_slots(self._service.spec):
            for slot in used:
                if slot.key.number > replicated.replicas:
                    slot.remove(slot.tasks)
            return [slot for slot in used if slot.key.number <= replicated.replicas]
        if len(used) <= replicated.replicas:
            return used
        used.sort(key=lambda slot: not slot.is_running)
        seen: Counter[str] = Counter()
        ranks = {}
        for slot in used:
            head = slot.head
            node_id = head.node_id if head is not None else ""
            seen[node_id] += 1
            runs = any(
                task.status.state is TaskState.RUNNING
                and is_active(task)
                and not self._residency.is_lost(task)
                for task in slot.tasks
            )
            ranks[slot.key] = not runs, not slot.is_occupied, not node_id, seen[node_id], slot.key
        if self._context.is_labelled_sticky or any(slot.home for slot in used):
            used.sort(key=lambda slot: slot.key)
        else:
            used.sort(key=lambda slot: ranks[slot.key])
        for slot in used[replicated.replicas :]:
            slot.remove(slot.tasks)
        return sorted(used[: replicated.replicas], key=lambda slot: slot.key)

    def add_slots(self, slots: dict[SlotKey, Slot], used: list[Slot]) -> list[Slot]:
        """Add and return the missing slots of a service or job, using the lowest free numbers."""
        spec = self._service.spec
        first = 1
        taken = {slot.key.number for slot in used}
        if spec.replicated_job is not None:
            job = job_size(spec)
            occupied = sum(slot.is_occupied for slot in used)
            missing = min(job.completions - len(used), job.concurrent - occupied)
            # Like Docker, number a job's slots from 0. Stored data: before 0.2, they began at 1,
            # and an iteration keeps the numbering that it began with.
            if 0 in taken or not taken:
                first = 0
        else:
            replicas = spec.replicated.replicas if spec.replicated else 0
            missing = replicas - len(used)
        if missing <= 0:
            return []
        pending = sum(slot.head is not None and not is_assigned(slot.head) for slot in used)
        is_consecutive = has_stable_slots(spec) or spec.replicated_job is not None
        with_data = [] if is_consecutive else sorted(self._context.homes.keys() - taken)
        taken.update(with_data)
        free = chain(with_data, (number for number in count(first) if number not in taken))
        first_state = self._update.first_state(paced=False)
        added = []
        for number in islice(free, max(min(missing, MAX_NEW_SLOTS - pending), 0)):
            key = SlotKey(number)
            if key not in slots:
                slots[key] = self._context.slot(key, [])
            slots[key].add_task(first_state)
            added.append(slots[key])
        if 0 < len(added) < missing:
            self._plan.wake(self._now)
        return added

    def global_slots(self, slots: dict[SlotKey, Slot]) -> tuple[list[Slot], list[Slot]]:
        """Return the wanted and the frozen slots of a global service, and vacate all others.

        A frozen slot keeps its task, but gets no new one.
        """
        runtime = runtime_of(self._service.spec.task)
        nodes = [
            node for node in self._view.nodes if not is_gone(node) and self._residency.allows(node)
        ]
        able = {node.id for node in nodes if can_run(node.description, runtime)}
        wanted = []
        frozen = []
        for node in nodes:
            key = SlotKey(node_id=node.id)
            if (
                node.spec.availability is NodeAvailability.PAUSE
                or is_disconnected(node)
                # If no node can run the service, create pending tasks to show why.
                or (able and node.id not in able)
                or not is_well_formed(self._service.spec.task.placement)
            ):
                if key in slots:
                    frozen.append(slots[key])
            else:
                if key not in slots:
                    slots[key] = self._context.slot(key, [])
                wanted.append(slots[key])
        present = {node.id for node in nodes}
        for slot in slots.values():
            if slot.key.node_id not in present:
                self._vacate(slot)
        return wanted, frozen

    def _vacate(self, slot: Slot) -> None:
        """Stop the tasks of a global service on a node that is drained, excluded or removed.

        A node that is only down keeps the tasks that it was told to run.
        """
        for task in filter(is_active, slot.tasks):
            if self._residency.is_stranded(task) and self._residency.allows(
                self._view.nodes.require(task.node_id)
            ):
                if task is slot.head:
                    slot.is_stranded = True
                    slot.remember(vacated=True)
            elif (task.desired_state < TaskState.RUNNING and is_live(task)) or not is_assigned(
                task
            ):
                slot.remove([task])  # it never started
            elif task is not slot.head:
                slot.retire(task)
            elif not has_completed_job(task):
                slot.change(task, desired_state=TaskState.SHUTDOWN)
                slot.remember(vacated=slot.state.vacated or is_live(task))

    def end_earlier_iterations(self, slots: Collection[Slot]) -> None:
        """Remove the tasks of a job's earlier iterations, or keep ended ones as history."""
        keeps_history = not is_global(self._service)
        for slot in slots:
            for task in slot.tasks:
                if is_current(self._service, task):
                    continue
                if keeps_history and task.status.state > TaskState.RUNNING:
                    slot.change(task, slot_state=None)
                else:
                    slot.remove([task])
