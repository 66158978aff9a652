"""Decides when a task stops for its stop-first replacement. This module does no I/O.

The old task is kept until its replacement is prepared, which includes pulling the image. If it is
serving, it also stays for as long as too many other replicas are unavailable.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial

from manager.cluster.host_ports import host_ports
from manager.cluster.tasks import (
    has_run,
    is_active,
    is_assigned,
    is_pull_only,
    may_run_command,
)
from manager.scheduler.capacity import Capacity
from manager.scheduler.deadlock import first_deadlocked
from manager.scheduler.nodes import NodeChooser, has_lost_engine
from manager.scheduler.obstacles import Obstacles
from manager.scheduler.phases import Effect
from manager.scheduler.plan import ServicePlan
from manager.scheduler.slots import Slot, SlotKey
from manager.scheduler.updates import Update
from manager.store import View, name_of
from swarm.model import Service, Task, TaskState
from swarm.presence import meaning_of
from swarm.reports.rollout import RolloutWait, WaitCause
from swarm.specs import assigned_resources_of, resources_of


class Handover:
    """Limits how many replicas of a service one plan takes out of service."""

    def __init__(
        self,
        view: View,
        service: Service,
        update: Update,
        slots: Sequence[Slot],
        now: int,
        *,
        start_first: bool,
    ) -> None:
        self._view = view
        self._service = service
        self._update = update
        self._slots = slots
        self._now = now
        self._start_first = start_first
        self._is_blocked = False
        self._shortages: dict[str, bool] = {}
        """Whether a node lacks resources, by its ID. The empty ID stands for any node."""

    def stop_predecessors(self, plan: ServicePlan, spared_task: str) -> None:
        """Stop the kept tasks whose replacements wait for nothing else, except ``spared_task``.

        Their slots have begun, so they go on even if the update is paused.
        """
        for slot in self._slots:
            old = slot.kept
            if old is None or old.id == spared_task:
                continue
            if not (self._is_prepared(slot) or slot is self._deadlocked):
                continue
            if self._start_first and not needs_predecessors_room(self._view, slot):
                continue
            if self.is_serving(slot):
                # After a failed attempt, the slot has given up its turn in the update.
                is_retry = self._update.has_had_turn(slot)
                if is_retry and self._update.is_delaying(self._slots, plan):
                    continue
                if not self.reserve(slot):
                    continue
                if is_retry:
                    slot.remember(paced=True, settled_at=None)
            slot.retire(old)

    def reserve(self, slot: Slot) -> bool:
        """Count a serving slot as unavailable. Return False if the service cannot spare it."""
        others = len(self._unavailable) - (slot.key in self._unavailable)
        if 0 < self._update.config.parallelism <= others:
            self._is_blocked = True
            return False
        self._unavailable.add(slot.key)
        return True

    def is_serving(self, slot: Slot) -> bool:
        """Return whether a slot has a running task that is to stay, on a node that works."""
        return any(
            task.status.state is TaskState.RUNNING
            and is_active(slot.planned(task))
            and self._is_observed(task)
            for task in slot.tasks
        )

    def _is_observed(self, task: Task) -> bool:
        node = self._view.nodes.get(task.node_id)
        if node is None or not meaning_of(node).runs_tasks:
            return False
        return not has_lost_engine(node, task)

    def obstacle(self) -> RolloutWait | None:
        """Return what blocks the update, if anything does. Its text says how to proceed."""
        pending = [slot for slot in self._slots if _placement_error(slot)]
        for slot in pending:
            name, error = self._name(slot), _placement_error(slot)
            if self.is_serving(slot):
                return _pending_wait(
                    slot,
                    f"a node for the new task of {name} ({error}); the old task keeps running:"
                    " make a node suitable, or correct the service's settings",
                )
            if self._is_blocked and self._is_unavailable(slot):
                return _pending_wait(slot, f"{name}, which is pending ({error}){self._advice()}")
        for slot in self._slots if self._is_blocked else ():
            is_starting = Effect.UNDER_WAY in self._update.effects(slot)
            if self._is_unavailable(slot) and not is_starting:
                cause = "which is not running"
                if self.is_serving(slot):
                    cause = "whose node has only just returned"
                text = f"waiting for {self._name(slot)}, {cause}{self._advice()}"
                return RolloutWait(WaitCause.REPLICA, text)
        if not pending:
            return None
        slot = pending[0]
        holds_turn = slot.state.paced and any(other.is_outdated for other in self._slots)
        advice = self._advice() if holds_turn else ""
        error = _placement_error(slot)
        return _pending_wait(slot, f"{self._name(slot)}, which is pending ({error}){advice}")

    def _advice(self) -> str:
        # Changing the settings during a rollback does not end it.
        option = "rollback" if self._update.is_rollback else "update"
        parallelism = max(len(self._unavailable), self._update.config.parallelism) + 1
        return (
            "; to update the other replicas meanwhile, run 'docker service update"
            f" --{option}-parallelism {parallelism} {self._service.spec.annotations.name}'"
        )

    def _name(self, slot: Slot) -> str:
        name = self._service.spec.annotations.name
        node = self._view.nodes.get(slot.key.node_id)
        if node is None:
            return f"{name}.{slot.key.number}"
        return f"{name} on {name_of(node) or node.id}"

    def _is_prepared(self, slot: Slot) -> bool:
        head = slot.head
        if head is None or slot.new is not None or slot.is_outdated:
            return False
        node = self._view.nodes.get(head.node_id)
        return (
            head.status.state is TaskState.READY
            and is_active(slot.planned(head))
            and (slot.state.start_at or 0) <= self._now
            and meaning_of(node).takes_orders
        )

    @cached_property
    def _deadlocked(self) -> Slot | None:
        """A slot whose task must stop before its replacement can get a node."""
        waiting = [slot for slot in self._slots if _placement_error(slot) and self.is_serving(slot)]
        kept = [slot.kept for slot in waiting if slot.kept is not None]
        task = first_deadlocked(self._view, kept, self._now)
        return next((slot for slot in waiting if task is not None and slot.kept is task), None)

    @cached_property
    def _unavailable(self) -> set[SlotKey]:
        return {slot.key for slot in self._slots if self._is_unavailable(slot)}

    def _is_unavailable(self, slot: Slot) -> bool:
        """Return whether a slot counts against the parallelism because it should be serving."""
        if self.is_serving(slot):
            return slot.state.vacated  # its node may be about to report that the task has ended
        if not slot.is_occupied:
            return slot.is_stranded  # otherwise, its restart policy has ended it for good
        error = _placement_error(slot)
        if not error and Effect.MAY_BE_DOWN in self._update.effects(slot):
            return False  # the failure action decides, or its program is between two runs
        needs_node = slot.new is not None or bool(error)
        if needs_node and not slot.state.paced and not _has_ever_run(slot):
            return False  # the service does not depend on it
        # A replica may fit only once the others have been updated.
        return not (error and self._frees_resources and self._lacks_resources(slot))

    def _lacks_resources(self, slot: Slot) -> bool:
        """Return whether a pending slot waits for a node, and one has too few resources left."""
        node_id = slot.home or slot.key.node_id
        only = self._view.nodes.get(node_id)
        if self._obstacles.of(slot) is not None or (node_id and only is None):
            return False
        if node_id not in self._shortages:
            self._shortages[node_id] = self._chooser.lacks_resources(only)
        return self._shortages[node_id]

    @cached_property
    def _obstacles(self) -> Obstacles:
        runs = partial(may_run_command, self._view)
        return Obstacles(
            self._view, self._service, self._slots, runs, start_first=self._start_first
        )

    @cached_property
    def _chooser(self) -> NodeChooser:
        return NodeChooser(self._view, self._service, self._now, {})

    @cached_property
    def _frees_resources(self) -> bool:
        """Whether a running task reserves more than its replacement will."""
        for slot in self._slots:
            for task in slot.tasks:
                if task.status.state is TaskState.RUNNING and self._reserves_more(task):
                    return True
        return False

    def _reserves_more(self, task: Task) -> bool:
        old = resources_of(task.spec).reservations
        new = resources_of(self._service.spec.task).reservations
        return (
            old.nano_cpus > new.nano_cpus
            or old.memory_bytes > new.memory_bytes
            or (bool(old.generic) and old.generic != new.generic)
        )


def needs_predecessors_room(view: View, slot: Slot) -> bool:
    """Return whether a slot's prepared task cannot run beside the task that it replaces.

    With start-first, this happens if the task takes over anonymous volumes with files, if its home
    has no room for both, or if it was prepared before the order was changed.
    """
    new, old = slot.head, slot.kept
    if new is None or old is None:
        return False
    if not is_assigned(new) or new.desired_state is not TaskState.READY:
        return False
    if is_pull_only(new):
        return True
    if new.node_id != old.node_id:
        return False
    if new.status.volumes is not None and new.status.volumes.awaits_predecessor:
        return True
    shared = set(assigned_resources_of(new)) & set(assigned_resources_of(old))
    others = [task for task in view.tasks.reserving(new.node_id) if task.id != new.id]
    capacity = Capacity(view.nodes.require(new.node_id), others)
    return (
        any(resource.named_resource_spec for resource in shared)
        or bool(capacity.ports & host_ports(new.endpoint))
        or capacity.select(resources_of(new.spec).reservations) is None
    )


def _pending_wait(slot: Slot, subject: str) -> RolloutWait:
    """Return an update's wait for a pending slot, with the cause of the slot's own wait."""
    own = slot.wait or RolloutWait(WaitCause.PLACEMENT)
    return replace(own, text=f"waiting for {subject}")


def _has_ever_run(slot: Slot) -> bool:
    return bool(slot.home or slot.state.moved_task) or any(map(has_run, slot.tasks))


def _placement_error(slot: Slot) -> str:
    """Return the error from the last attempt to assign a slot's task, or an empty string."""
    if slot.new is not None:
        return slot.new.error
    if slot.head is None or is_assigned(slot.head):
        return ""
    return slot.head.status.err
