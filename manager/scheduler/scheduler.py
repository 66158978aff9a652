"""The scheduler's loop: plans the services that a change may affect, and commits the plans."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog

from manager.clock import Clock
from manager.cluster.changes import ChangeFeed, transact_in_batches
from manager.cluster.offload import Offloader, is_large
from manager.cluster.services import has_external_scheduler
from manager.cluster.tasks import is_active, is_live
from manager.scheduler import clock_steps
from manager.scheduler.executor import (
    is_waiting,
    withdraw_unstarted,
    write_job_status,
    write_slots,
    write_status,
)
from manager.scheduler.plan import ServicePlan
from manager.scheduler.planner import plan_service, plan_size, plan_slots
from manager.scheduler.returns import Returns
from manager.store import Change, Store, StoreObject, View
from swarm.errors import InvariantError, SwarmError
from swarm.identity.ids import new_id
from swarm.model import Cluster, Network, Node, Service, SlotHome, SlotState, Task, TaskState
from swarm.settings.policy import Mode, mode_of
from swarm.specs import writable_sources_of
from swarm.timing import MAX_SCHEDULER_PAUSE
from swarm.util.durations import SECOND

REFUSAL_PAUSE: Final = 5 * SECOND
"""How long a node is skipped after a task could not be placed on it, in nanoseconds."""

RETRY_PAUSE: Final = SECOND

SLOTS_AT_ONCE: Final = 25
"""Maximum number of slots in one transaction. Each can take a millisecond of the event loop."""

GATHER_SECONDS: Final = 0.02
"""Minimum pause between two scheduling rounds, so that changes are handled in batches."""

IDLE_SHARE: Final = 4
"""Length of the pause after a scheduling round, as a multiple of the round's duration."""

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Cache:
    """Results kept between the plans of a service to save work. They are safe to lose."""

    steady: frozenset[int] = frozenset()
    refused: dict[str, tuple[int, str]] = field(default_factory=dict)
    """The expiry time and the reason of each recently refused placement, by node ID."""


class Scheduler:
    """The built-in scheduler, which runs while this manager is the leader."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._now = clock.wall
        self._latest: int | None = None
        """Upper bound on the times of all stored events, or None if it is unknown."""
        self._due: dict[str, dict[int | None, int]] = {}
        """The next planning times, by service ID and slot. The slot None means all slots."""
        self._caches: dict[str, _Cache] = {}
        self._returns = Returns()
        self._offloader = Offloader()
        self._waiting: dict[str, None] = {}
        """IDs of the services that have an unassigned task."""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        changes = ChangeFeed(self._store, Cluster, Network, Node, Service, Task)
        while True:
            batch = await changes.next(self._seconds_left())
            started = loop.time()
            await self._follow_clock()
            if batch is None:
                self._returns = Returns()  # changes were missed
                self._plan_all()
            else:
                self._note(batch)
            for service_id in tuple(self._due):
                slots = self._take_due(service_id)
                if not slots:
                    continue
                try:
                    await self._schedule(service_id, slots)
                except InvariantError:
                    raise
                except Exception:  # a crash here would repeat on every new leader
                    log.exception("scheduler.internal_error", service=service_id)
                self._store.progress.step()
                await asyncio.sleep(0)
            busy = loop.time() - started
            await asyncio.sleep(min(max(GATHER_SECONDS, busy * IDLE_SHARE), MAX_SCHEDULER_PAUSE))

    # When to plan

    async def _follow_clock(self) -> None:
        now = self._now()
        latest = self._latest
        if latest is not None and latest <= now + clock_steps.TOLERANCE:
            self._latest = max(latest, now)
            return
        self._latest = None
        self._returns = Returns()
        self._caches = {service_id: _Cache() for service_id in self._caches}
        self._plan_all()
        try:
            if ahead := clock_steps.ahead_of(self._store.view, now):
                log.warning("scheduler.clock_set_back", objects=len(ahead))
                await transact_in_batches(self._store, ahead, clock_steps.correct)
            self._latest = now
        except InvariantError:
            raise
        except SwarmError as error:
            log.warning("scheduler.failed", detail=str(error))

    def _seconds_left(self) -> float | None:
        if self._latest is None:
            return RETRY_PAUSE / SECOND
        if not self._due:
            return None
        first = min(min(times.values()) for times in self._due.values())
        return max(first - self._now(), 0) / SECOND

    def _plan_at(self, service_id: str, time: int = 0, slot: int | None = None) -> None:
        times = self._due.setdefault(service_id, {})
        times[slot] = min(time, times.get(slot, time))

    def _plan_all(self) -> None:
        for service in self._store.view.services:
            self._plan_at(service.id)

    def _take_due(self, service_id: str) -> set[int | None]:
        now = self._now()
        times = self._due.pop(service_id)
        later = {slot: time for slot, time in times.items() if time > now}
        if later:
            self._due[service_id] = later
        return times.keys() - later.keys()

    def _note(self, changes: Iterable[Change]) -> None:
        """Mark the services and slots that ``changes`` may affect as due for planning."""
        concerns_all = has_freed_room = False
        for change in changes:
            if _planning_inputs(change.old) == _planning_inputs(change.new):
                continue
            match change.item:
                case Task(slot_state=SlotState()) if change.old is None:
                    pass  # The plan that created the task already accounts for it.
                case Task(service_id=service_id, slot=slot):
                    if service_id:
                        self._plan_at(service_id, slot=slot)
                    has_freed_room |= _frees_room(change)
                case Service(id=service_id):
                    self._plan_at(service_id)
                    has_freed_room |= _may_free_data(change)
                case Network() as network:
                    for service in self._store.view.services.by_network(network):
                        self._plan_at(service.id)
                case Cluster() if _has_same_annotations(change):  # Only slot homes have changed.
                    for name in _services_with_changed_homes(change):
                        if resident := self._store.view.services.find(name):
                            self._plan_at(resident.id)
                case Node() as node:
                    concerns_all = True
                    self._returns.observe(node)
                    if change.new is None:
                        self._returns.forget(node.id)
                case _:
                    concerns_all = True
        if concerns_all:
            self._plan_all()
        if has_freed_room:
            for service_id in self._waiting:
                self._caches[service_id].refused.clear()
                self._plan_at(service_id)

    # Planning

    async def _schedule(self, service_id: str, slots: set[int | None]) -> None:
        """Plan a service, or only some slots if that is enough, and commit the plan."""
        view = self._store.view
        now = self._now()
        service = view.services.get(service_id)
        try:
            if service is None or has_external_scheduler(view, service):
                self._waiting.pop(service_id, None)
                self._caches.pop(service_id, None)
                if service is not None and None in slots:
                    unstarted = [
                        task.id for task in view.tasks.by_service(service_id) if is_waiting(task)
                    ]
                    await transact_in_batches(self._store, unstarted, withdraw_unstarted)
                return
            cache = self._caches.setdefault(service_id, _Cache())
            steady = cache.steady
            cache.steady = frozenset()
            only = steady.intersection(slots) if slots <= steady else None
            refused = {}
            for node_id, (expiry, reason) in list(cache.refused.items()):
                if expiry > now:
                    refused[node_id] = reason
                else:
                    del cache.refused[node_id]
            plan = await self._plan(service, now, refused, only)
            if plan.is_waiting:
                self._waiting[service_id] = None
                for end, _ in cache.refused.values():
                    plan.wake(end)
            else:
                self._waiting.pop(service_id, None)
            for slot, time in plan.timers.items():
                self._plan_at(service_id, time, slot)
            if not await self._commit(service, plan, cache):
                self._plan_at(service_id)
            elif plan.steady:
                cache.steady = steady if plan.steady == only else plan.steady
        except InvariantError:
            raise
        except SwarmError as error:
            log.warning("scheduler.failed", service=service_id, detail=str(error))
            self._plan_at(service_id, now + RETRY_PAUSE)

    async def _plan(
        self, service: Service, now: int, refused: dict[str, str], only: frozenset[int] | None
    ) -> ServicePlan:
        view = self._store.view
        returned_at = self._returns.observe
        if only and not is_large(view, len(only)):
            plan = plan_slots(view, service, now, refused, returned_at, only)
            if plan is not None:
                return plan

        def plan_all(state: View) -> ServicePlan:
            return plan_service(state, service, now, refused, returned_at)

        return await self._offloader.run(plan_all, view, plan_size(view, service))

    async def _commit(self, service: Service, plan: ServicePlan, cache: _Cache) -> bool:
        """Commit a plan, and return whether all of it could be applied."""
        is_complete = True
        for start in range(0, len(plan.slots), SLOTS_AT_ONCE):
            build = partial(
                write_slots,
                service=service,
                slots=plan.slots[start : start + SLOTS_AT_ONCE],
                new_id=new_id,
            )
            outcome = await self._store.transact(build)
            is_complete &= outcome.is_complete
            for node_id, reason in outcome.refused.items():
                cache.refused[node_id] = self._now() + REFUSAL_PAUSE, reason
        name = service.spec.annotations.name
        created = plan.created
        stopped = len(plan.stopped)
        if created or stopped:
            log.info("service.scheduled", service=name, created=created, stopped=stopped)
        if plan.job is not None and is_complete:
            write = partial(write_job_status, service=service, status=plan.job)
            if is_complete := await self._store.transact(write):
                log.info(
                    "job.run",
                    service=name,
                    detail="started" if plan.job.running else plan.job.last_result,
                )
        if plan.status is None or not is_complete:
            return is_complete
        is_written = await self._store.transact(
            partial(write_status, service=service, status=plan.status)
        )
        if is_written:
            log.info("service.update_status", service=name, detail=plan.status.message)
        return is_written


def _frees_room(change: Change) -> bool:
    """Return whether a change to a task frees capacity on its node."""
    old = change.old
    new = change.new
    if not isinstance(old, Task) or not is_live(old):
        return False
    if not isinstance(new, Task) or not is_live(new):
        return True
    return is_active(new) != is_active(old)


def _may_free_data(change: Change) -> bool:
    """Return whether a change to a service may let another one write to its data."""
    return isinstance(change.old, Service) and bool(writable_sources_of(change.old.spec.task))


def _has_same_annotations(change: Change) -> bool:
    old = change.old
    new = change.new
    return (
        isinstance(old, Cluster)
        and isinstance(new, Cluster)
        and old.spec.annotations == new.spec.annotations
    )


def _services_with_changed_homes(change: Change) -> list[str]:
    """Return the names of the services whose homes differ after a change of the cluster."""
    changed: set[SlotHome] = set()
    for cluster in (change.old, change.new):
        if isinstance(cluster, Cluster):
            changed ^= set(cluster.slot_homes)
    return sorted({home.service for home in changed})


def _planning_inputs(item: StoreObject | None) -> object:
    """Return the parts of an object that plans depend on."""
    match item:
        case Task(status=status):
            preparing = TaskState.ASSIGNED <= status.state < TaskState.RUNNING
            is_prepared = status.state is item.desired_state is TaskState.READY
            is_updated = item.slot_state is not None and item.slot_state.paced
            frees_turn = is_updated and preparing and status.healthy_at is not None
            progress = preparing or status.state, is_prepared, frees_turn
            is_marked = item.slot_state is not None and item.slot_state.stopped
            volumes = status.volumes if status.state >= TaskState.RUNNING else None
            return item.node_id, item.desired_state, progress, is_marked, volumes
        case Node():
            return item.spec, item.role, item.status, item.description
        case Service():
            return item.spec, item.endpoint, item.update_status, item.job_status, item.stopped
        case Cluster():
            return item.spec.annotations, item.slot_homes
        case Network() if mode_of(item.spec.annotations.labels) is Mode.ENFORCE:
            return Mode.ENFORCE  # not every node can enforce a policy
    return None
