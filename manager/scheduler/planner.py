"""Plans a service: runs the steps that decide which tasks to create, replace and stop.

This module does no I/O. ``docs/reference/scheduler.md`` states the rules.

Source: SwarmKit ``manager/orchestrator``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from manager.cluster.service_addressing import addressing_of
from manager.scheduler.context import Context
from manager.scheduler.handover import Handover
from manager.scheduler.lingering import Lingering
from manager.scheduler.plan import ServicePlan, Survey
from manager.scheduler.replicas import Replicas
from manager.scheduler.residency import Residency
from manager.scheduler.returns import last_change
from manager.scheduler.rolling import Roller
from manager.scheduler.slots import Slot, SlotKey, group_by_slot, is_global
from manager.scheduler.starts import Starter
from manager.scheduler.upkeep import Upkeep
from manager.store import View
from swarm.docker.jobs import job_size
from swarm.model import Node, Service


def plan_service(
    view: View,
    service: Service,
    now: int,
    refused: Mapping[str, str] | None = None,
    returned_at: Callable[[Node], int] = last_change,
) -> ServicePlan:
    """Return the changes that bring a service's tasks in line with its spec.

    Args:
        view: the state of the cluster.
        service: the service.
        now: nanoseconds since the epoch.
        refused: why tasks of the service could not be placed on some nodes recently, by node id.
        returned_at: returns when a node or its engine last came back, or was drained.
    """
    return _Planner(Context(view, service, now, refused or {}), returned_at).plan_all()


def plan_slots(
    view: View,
    service: Service,
    now: int,
    refused: Mapping[str, str],
    returned_at: Callable[[Node], int],
    only: Collection[int],
) -> ServicePlan | None:
    """Like :func:`plan_service`, but for some slots. Return None if all must be planned instead.

    ``only`` must be among the last plan's :attr:`~ServicePlan.steady` slots, and nothing but their
    tasks may have changed.
    """
    return _Planner(Context(view, service, now, refused), returned_at).plan_slots(only)


def plan_size(view: View, service: Service) -> int:
    """Estimate the number of tasks that a service's plan has to examine or create."""
    if is_global(service):
        wanted = len(view.nodes)
    elif service.spec.replicated_job is not None:
        wanted = job_size(service.spec).concurrent
    else:
        wanted = service.spec.replicated.replicas if service.spec.replicated else 0
    return max(wanted, view.tasks.count_of_service(service.id))


class _Planner:
    """Builds a single plan for one service."""

    def __init__(self, context: Context, returned_at: Callable[[Node], int]) -> None:
        self._context = context
        self._view = context.view
        self._service = context.service
        self._now = context.now
        self._plan = context.plan
        self._update = context.update
        residency = Residency(context)
        self._replicas = Replicas(context, residency)
        self._upkeep = Upkeep(context, residency, returned_at)
        self._lingering = Lingering(context, residency, returned_at)
        self._roller = Roller(context, residency)

    def plan_slots(self, numbers: Collection[int]) -> ServicePlan | None:
        """Plan only the given slots. Return None if the whole service must be planned instead."""
        if self._service.stopped:
            return None
        slots = []
        for number in sorted(numbers):
            tasks = self._view.tasks.by_slot(self._service.id, number)
            slots.append(self._context.slot(SlotKey(number), list(tasks)))
            self._upkeep.reinstate(slots[-1])
        if any(slot.head is None or slot.is_outdated for slot in slots):
            return None
        for slot in slots:
            self._upkeep.accept_outcome(slot)
            self._update.observe(slot)
            self._upkeep.maintain(slot)
        if any(slot.kept or slot.state.vacated for slot in slots):
            return None
        self._start(slots)
        if not self._plan.is_waiting:
            self._plan.steady = frozenset(numbers)
        return self._finish(slots)

    def plan_all(self) -> ServicePlan:
        """Plan every slot."""
        service = self._service
        plan = self._plan
        groups = group_by_slot(service, self._view.tasks.by_service(service.id))
        slots = {key: self._context.slot(key, groups[key]) for key in sorted(groups)}
        if service.stopped:
            return self._plan_stop(slots.values())
        if self._context.runs.is_idle:
            self._context.runs.plan_next(slots.values())
            last_run = [slot for slot in slots.values() if slot.head is not None]
            plan.survey = Survey(slots=slots.values(), wanted=last_run)
            return self._finish(slots.values())
        if service.job_status is not None:
            self._replicas.end_earlier_iterations(slots.values())
        frozen: list[Slot] = []
        if is_global(service):
            wanted, frozen = self._replicas.global_slots(slots)
        else:
            wanted = self._replicas.numbered_slots(slots)
        self._lingering.spare_last_task(wanted)
        for slot in wanted:
            self._upkeep.reinstate(slot)
        self._context.has_outdated_slots = any(slot.is_outdated for slot in wanted)
        for slot in (*wanted, *frozen):
            self._upkeep.accept_outcome(slot)
            self._update.observe(slot, is_last=not self._context.has_outdated_slots)
        plan.status = self._update.failure(wanted)
        if plan.status is not None:
            # Stop here, so that no further task gets a spec that is about to be rolled back.
            plan.survey = Survey(
                slots=slots.values(), wanted=wanted, frozen=frozen, is_failing=True
            )
            return plan
        for slot in wanted:
            self._upkeep.maintain(slot)
        for slot in frozen:
            self._upkeep.maintain(slot, replaces=False)
        if not is_global(service):
            wanted += self._replicas.add_slots(slots, wanted)
        involved = wanted + [slot for slot in frozen if self._roller.is_postponed(slot)]
        handover = Handover(
            self._view,
            service,
            self._update,
            involved,
            self._now,
            start_first=self._context.start_first,
        )
        handover.stop_predecessors(plan, self._context.spared_task)
        self._roller.roll(involved, handover)
        self._start([*wanted, *frozen])
        plan.survey = Survey(slots=slots.values(), wanted=wanted, frozen=frozen, involved=involved)
        if service.update_status is not None and service.job_status is None:
            plan.status = self._roller.update_status(handover)
        if self._context.runs.is_running:
            self._context.runs.plan_end(slots.values(), awaits_nodes=self._context.awaits_nodes)
        if (
            service.spec.replicated is not None
            and len(wanted) == service.spec.replicated.replicas
            and not (self._update.is_active or plan.is_waiting or self._context.spared_task)
            and not any(slot.is_outdated or slot.kept for slot in wanted)
        ):
            plan.steady = frozenset(slot.key.number for slot in wanted)
        return self._finish(slots.values())

    def _plan_stop(self, slots: Collection[Slot]) -> ServicePlan:
        for slot in slots:
            self._upkeep.halt(slot)
        used = [slot for slot in slots if slot.head is not None]
        self._plan.survey = Survey(slots=slots, wanted=used)
        return self._finish(slots)

    def _start(self, slots: list[Slot]) -> None:
        Starter(
            view=self._view,
            service=self._service,
            plan=self._plan,
            now=self._now,
            chooser=lambda: self._context.chooser,
            start_first=self._context.start_first,
            fixed=addressing_of(self._service.spec).slots,
        ).run(slots)
        self._lingering.stop_needless_tasks(slots)

    def _finish(self, slots: Collection[Slot]) -> ServicePlan:
        self._plan.slots = [slot for slot in slots if slot.has_changed]
        return self._plan
