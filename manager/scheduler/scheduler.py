"""The scheduler's loop: plans the services that a change may affect, and carries the plans out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

import structlog

from manager.clock import Clock
from manager.cluster.changes import BATCH_SIZE, ChangeFeed, transact_in_batches
from manager.cluster.placement import place_tasks, set_desired_state
from manager.cluster.services import roll_back_service
from manager.cluster.tasks import remove_task
from manager.scheduler.planner import SECOND, ServicePlan, plan_service
from manager.scheduler.updates import follow_update
from manager.store import Change, Store, StoreObject, Transaction
from swarm.contract import SCHEDULER_LABEL
from swarm.errors import InvariantError, SwarmError
from swarm.identity.ids import new_id
from swarm.model import (
    Annotations,
    Cluster,
    Node,
    Service,
    Task,
    TaskState,
    TaskStatus,
    UpdateState,
    UpdateStatus,
)
from swarm.scheduler.model import PlacementResult, Refusal, TaskPlacement

REFUSAL_PAUSE: Final = 5 * SECOND
"""How long a node that could not get a service's task is not asked again."""

RETRY_PAUSE: Final = SECOND

GATHER_SECONDS: Final = 0.02
"""Shortest time between two rounds, in which further changes arrive."""

IDLE_SHARE: Final = 4
"""The scheduler pauses this many times as long as a round has taken."""

log = structlog.get_logger(__name__)


class Scheduler:
    """The built-in scheduler; :meth:`run` runs while this manager leads."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._now = clock.wall
        self._due: dict[str, int] = {}  # service -> when to plan it
        self._refused: dict[str, dict[str, tuple[int, str]]] = {}
        """service -> node -> until when it is not asked, and why."""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        changes = ChangeFeed(self._store, Cluster, Node, Service, Task)
        while True:
            found = await changes.next(self._seconds_left())
            started = loop.time()
            affected = self._all() if found is None else self._affected(found)
            self._due.update(dict.fromkeys(affected, 0))
            now = self._now()
            for service_id in [each for each, time in self._due.items() if time <= now]:
                del self._due[service_id]
                try:
                    await self._schedule(service_id)
                except InvariantError:
                    raise
                except Exception:  # a crash here would repeat on every new leader
                    log.exception("scheduler.internal_error", service=service_id)
                await asyncio.sleep(0)
            busy = loop.time() - started
            await asyncio.sleep(max(GATHER_SECONDS, busy * IDLE_SHARE))

    def _seconds_left(self) -> float | None:
        if not self._due:
            return None
        return max(min(self._due.values()) - self._now(), 0) / SECOND

    def _plan_again(self, service_id: str, time: int) -> None:
        self._due[service_id] = min(time, self._due.get(service_id, time))

    def _all(self) -> list[str]:
        return [service.id for service in self._store.view.services.all()]

    def _affected(self, changes: Iterable[Change]) -> Iterator[str]:
        """Yield the services whose plan may be different after some changes."""
        for change in changes:
            if _essence(change.old) == _essence(change.new):
                continue
            match change.item:
                case Task(service_id=service_id) | Service(id=service_id):
                    yield service_id
                case _:
                    yield from self._all()
                    return

    async def _schedule(self, service_id: str) -> None:
        """Plan a service and carry the plan out."""
        view, now = self._store.view, self._now()
        service = view.services.get(service_id)
        if service is None:
            self._refused.pop(service_id, None)
            return
        if SCHEDULER_LABEL in service.spec.annotations.labels or any(
            SCHEDULER_LABEL in each.spec.annotations.labels for each in view.clusters.all()
        ):
            return
        refused = self._refused.get(service_id, {})
        for node_id in [each for each, (end, _) in refused.items() if end <= now]:
            del refused[node_id]
        plan = plan_service(view, service, now, {node: text for node, (_, text) in refused.items()})
        status, stable = follow_update(view, service, now)
        for time in (plan.next_time, stable, *(end for end, _ in refused.values())):
            if time is not None:
                self._plan_again(service_id, time)
        try:
            await self._carry_out(service, plan)
            if status is not None and status != service.update_status:
                await self._store.transact(lambda tx: _set_status(tx, service, status))
        except InvariantError:
            raise
        except SwarmError as error:
            log.warning(
                "scheduler.failed", service=service.spec.annotations.name, detail=str(error)
            )
            self._plan_again(service_id, now + RETRY_PAUSE)

    async def _carry_out(self, service: Service, plan: ServicePlan) -> None:
        def shut_down(tx: Transaction, task_id: str) -> None:
            set_desired_state(tx, task_id, TaskState.SHUTDOWN)

        def release(tx: Transaction, task_id: str) -> None:
            task = tx.tasks.get(task_id)
            if task is not None:
                remove_task(tx, task)

        await transact_in_batches(self._store, plan.shutdown, shut_down)
        await transact_in_batches(self._store, plan.release, release)
        for start in range(0, len(plan.place), BATCH_SIZE):
            await self._place(plan.place[start : start + BATCH_SIZE])
        if plan.waiting is not None:
            slot, reason = plan.waiting
            await self._store.transact(lambda tx: _create_pending(tx, service.id, slot, reason))
        if plan.shutdown or plan.release or plan.place:
            log.info(
                "service.scheduled",
                service=service.spec.annotations.name,
                placed=len(plan.place),
                shut_down=len(plan.shutdown),
                released=len(plan.release),
            )

    async def _place(self, placements: Sequence[TaskPlacement]) -> None:
        task_ids = [new_id() for _ in placements]

        def build(tx: Transaction) -> tuple[PlacementResult, ...]:
            results = place_tasks(tx, placements, task_ids)
            _retire(tx, placements, results)
            return results

        results = await self._store.transact(build)
        for placement, result in zip(placements, results, strict=True):
            if isinstance(result, Refusal):
                refused = self._refused.setdefault(placement.service_id, {})
                text = f"{result.message}; {result.help}"
                refused[placement.node_id] = self._now() + REFUSAL_PAUSE, text
                self._plan_again(placement.service_id, 0)


def _retire(
    tx: Transaction, placements: Sequence[TaskPlacement], results: Sequence[PlacementResult]
) -> None:
    """Mark the ended tasks that new ones replace as shut down; clients would count them as wanted."""
    replaced = {
        (placement.slot, "" if placement.slot else placement.node_id)
        for placement, result in zip(placements, results, strict=True)
        if not isinstance(result, Refusal)
    }
    for task in tx.tasks.by_service(placements[0].service_id):
        if (
            task.status.state > TaskState.RUNNING >= task.desired_state
            and (task.slot, "" if task.slot else task.node_id) in replaced
        ):
            tx.update(replace(task, desired_state=TaskState.SHUTDOWN))


def _set_status(tx: Transaction, service: Service, status: UpdateStatus) -> None:
    """Record how the update of a service goes, unless it has changed since; start a rollback if necessary."""
    if tx.services.get(service.id) != service:
        return
    if status.state is UpdateState.ROLLBACK_STARTED:
        try:
            with tx.part():
                roll_back_service(tx, service, status.message)
        except InvariantError:
            raise
        except SwarmError as error:  # for example, a secret of the previous spec was removed
            message = f"update paused, because it cannot be rolled back: {error}"
            status = replace(status, state=UpdateState.PAUSED, message=message)
        else:
            return
    tx.update(replace(service, update_status=status))


def _create_pending(tx: Transaction, service_id: str, slot: int, reason: str) -> None:
    """Store a task without a node, as SwarmKit does, to tell users why a service does not run."""
    service = tx.services.get(service_id)
    if service is None:
        return
    for task in tx.tasks.by_node(""):
        if task.service_id == service_id:
            tx.delete(task)
    task_id = new_id()
    name = f"{service.spec.annotations.name}.{slot or 1}.{task_id}"
    tx.create(
        Task(
            id=task_id,
            spec=service.spec.task,
            service_id=service_id,
            slot=slot,
            annotations=Annotations(name=name),
            service_annotations=service.spec.annotations,
            status=TaskStatus(
                state=TaskState.PENDING,
                timestamp=tx.now,
                message="pending task scheduling",
                err=reason,
            ),
            desired_state=TaskState.RUNNING,
            spec_version=service.spec_version,
        )
    )


def _essence(item: StoreObject | None) -> object:
    """Return the parts of an object that plans depend on."""
    match item:
        case Task(status=status):
            starting = TaskState.ASSIGNED <= status.state < TaskState.RUNNING
            return item.node_id, item.desired_state, starting or status.state
        case Node():
            return item.spec, item.role, item.status.state, item.description
        case Service():
            return item.spec, item.endpoint, item.update_status
        case Cluster():
            return item.spec.annotations
    return None
