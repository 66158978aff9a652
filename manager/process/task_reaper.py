"""Deletes tasks, networks, secrets and configs that are no longer needed. Runs on the leader.

- A task whose desired state is REMOVE, or whose service was removed, is stopped and then deleted.
- Of the tasks in a slot of a service, the newest are kept as history, up to the cluster's limit.
  The last one that has run with volumes stays until another has run.
- A network that was removed while its tasks were shutting down is deleted after them. Its subnets
  do not wait for absent nodes.
- An attachment that ended is kept for a minute, in which its engine normally detaches it.
- An earlier version of a secret or config is deleted when no service, rollback or task needs it.
- The releases of a project are deleted with its last service.

Source: SwarmKit ``manager/orchestrator/taskreaper``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Final, TypeAlias

import structlog

from manager.clock import Clock
from manager.cluster.changes import ChangeFeed, transact_in_batches
from manager.cluster.file_versions import (
    delete_if_unused,
    retired_files,
    unused,
    unused_by_services,
)
from manager.cluster.removed_networks import (
    can_advance,
    detach_task,
    finish_removal,
    tasks_to_detach,
)
from manager.cluster.services import has_external_scheduler
from manager.cluster.tasks import has_run, is_active, is_live, remove_task
from manager.releases import records
from manager.store import Change, Store, Transaction, View
from swarm.errors import InvariantError, SwarmError
from swarm.model import Config, Network, Node, Secret, Service, Task, TaskState
from swarm.specs import restart_policy_of
from swarm.util.durations import SECOND

ATTACHMENT_SECONDS: Final = 60
"""Seconds that a terminated attachment task is kept before it is deleted."""

MAX_KEPT_ATTEMPTS: Final = 100
"""Maximum number of tasks per slot that are kept as a record of restart attempts.

A higher task history limit raises this maximum.
"""

SLOTS_AT_ONCE: Final = 200
"""Number of slots whose history is checked before yielding to the event loop."""

RETRY_SECONDS: Final = 1.0
PAUSE_SECONDS: Final = 0.05
"""Seconds between the reaper's passes, so that tasks which end together are deleted together."""

Slot: TypeAlias = tuple[str, int, str]

log = structlog.get_logger(__name__)


class TaskReaper:
    """Deletes obsolete tasks and the objects that only they used. Runs on the leader."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._now = clock.wall
        self._remove: dict[str, None] = {}
        self._slots: set[Slot] = set()  # slots in which a task has ended
        self._attachments: dict[str, int] = {}  # ended attachment -> when to delete it
        self._networks: set[str] = set()  # removed, but not deleted yet
        self._has_abandoned_projects = False
        self._files: set[str] = set()  # old secret and config versions that no service uses

    async def run(self) -> None:
        changes = ChangeFeed(self._store, Network, Node, Service, Task, Secret, Config)
        failed = False
        while True:
            max_wait = RETRY_SECONDS if failed or self._attachments else None
            batch = await changes.next(max_wait)
            view = self._store.view
            if batch is None:  # The changes are unknown, so check everything.
                self._check(view.tasks.all())
                networks = list(view.networks.all())
                files_changed = True
            else:
                self._check(self._affected_tasks(batch))
                networks = [change.new for change in batch if isinstance(change.new, Network)]
                files_changed = any(
                    isinstance(change.item, Service | Secret | Config) for change in batch
                )
            self._networks.update(network.id for network in networks if network.pending_delete)
            if files_changed:
                retired = {file for file in retired_files(view) if not records.is_record(file)}
                self._files = unused_by_services(view, retired)
                self._has_abandoned_projects = bool(records.abandoned(view, self._now()))
            failed = False
            try:
                await self._reap()
            except InvariantError:
                raise
            except SwarmError as error:
                failed = True
                log.warning("task_reaper.failed", detail=str(error))
            await asyncio.sleep(PAUSE_SECONDS)

    def _affected_tasks(self, changes: Iterable[Change]) -> Iterable[Task]:
        tasks = self._store.view.tasks
        for change in changes:
            if isinstance(change.new, Task):
                yield change.new
            elif isinstance(change.old, Service) and change.new is None:
                yield from tasks.by_service(change.old.id)
            elif isinstance(change.old, Node) and change.new is None:
                yield from tasks.by_node(change.old.id)

    def _check(self, tasks: Iterable[Task]) -> None:
        """Queue each task for removal, expiry or history trimming, as its state requires."""
        for task in tasks:
            ended = task.status.state > TaskState.RUNNING
            if not task.service_id and task.spec.attachment is not None:
                if ended:
                    ended_at = task.meta.updated_at or 0
                    self._attachments[task.id] = ended_at + ATTACHMENT_SECONDS * SECOND
            elif task.desired_state >= TaskState.REMOVE or (
                task.service_id and task.service_id not in self._store.view.services
            ):
                self._remove[task.id] = None
            elif task.service_id and (
                ended
                or _replaced_success(self._store.view, task)
                or (has_run(task) and _has_volumes(task))
            ):
                self._slots.add(slot_of(task))

    async def _reap(self) -> None:
        await self._trim_history()
        expired = [task_id for task_id, end in self._attachments.items() if end <= self._now()]
        for task_id in expired:
            del self._attachments[task_id]
            self._remove[task_id] = None
        for network_id in tuple(self._networks):
            await self._advance_removal(network_id)
        task_ids = tuple(self._remove)
        await transact_in_batches(self._store, task_ids, _remove)
        for task_id in task_ids:
            del self._remove[task_id]
        file_ids = sorted(unused(self._store.view, self._files))
        await transact_in_batches(self._store, file_ids, delete_if_unused)
        if self._has_abandoned_projects:
            await self._store.transact(records.delete_abandoned)
            self._has_abandoned_projects = False

    async def _advance_removal(self, network_id: str) -> None:
        """Free as much of a removed network as its remaining tasks allow."""
        store = self._store
        task_ids = tasks_to_detach(store.view, network_id)
        await transact_in_batches(store, task_ids, partial(detach_task, network_id=network_id))
        network = store.view.networks.get(network_id)
        if network is not None and can_advance(store.view, network):
            await store.transact(partial(finish_removal, network_id=network_id))
        if network_id not in store.view.networks:
            self._networks.discard(network_id)

    async def _trim_history(self) -> None:
        """Check the slots in which a task has ended. A new leader has to check all of them."""
        slots = sorted(self._slots)
        self._slots = set()
        for start in range(0, len(slots), SLOTS_AT_ONCE):
            if len(slots) > SLOTS_AT_ONCE:
                await asyncio.sleep(0)
            self._trim(set(slots[start : start + SLOTS_AT_ONCE]))

    def _trim(self, slots: set[Slot]) -> None:
        """Remove the oldest ended tasks of slots that exceed the history limit."""
        view = self._store.view
        clusters = view.clusters.all()
        limit = clusters[0].spec.orchestration.task_history_retention_limit if clusters else -1
        if limit < 0:
            return
        tasks_by_slot: dict[Slot, list[Task]] = {}
        slot_numbers = {(service_id, number) for service_id, number, _ in slots}
        for service_id, number in sorted(slot_numbers):
            for task in view.tasks.by_slot(service_id, number):
                if slot_of(task) in slots:
                    tasks_by_slot.setdefault(slot_of(task), []).append(task)
        for (service_id, _, _), tasks in tasks_by_slot.items():
            service = view.services.get(service_id)
            if service is not None and len(tasks) > 1:
                surplus = _surplus(view, service, tasks, limit)
                self._remove.update((task.id, None) for task in surplus)


def surplus_history(view: View, service: Service) -> list[Task]:
    """Return all ended tasks of a service that the reaper would delete now."""
    limit = view.clusters.only().spec.orchestration.task_history_retention_limit
    tasks_by_slot: dict[Slot, list[Task]] = {}
    for task in view.tasks.by_service(service.id):
        tasks_by_slot.setdefault(slot_of(task), []).append(task)
    surplus = []
    for tasks in tasks_by_slot.values():
        if limit >= 0 and len(tasks) > 1:
            surplus += _surplus(view, service, tasks, limit)
    return surplus


def _surplus(view: View, service: Service, tasks: list[Task], limit: int) -> list[Task]:
    """Return a slot's terminated tasks that exceed the history limit."""
    ended = [task for task in tasks if task.status.state > TaskState.RUNNING]
    ended.sort(key=lambda task: task.meta.created_at or 0)
    if has_external_scheduler(view, service):
        # Keep the latest one, whose end time determines when the next task may start.
        return ended[: -max(limit, 1)]
    if attempts := restart_policy_of(service.spec.task).max_attempts:
        limit = min(attempts + 1, max(limit, MAX_KEPT_ATTEMPTS))
    # A task's success may cancel a replacement that has not run yet.
    successes = {_replaced_success(view, task) for task in tasks if not has_run(task)}
    history = [task for task in ended if task.id not in successes and not _is_needed(task, tasks)]
    # A task that serves until it is replaced must not displace the record of why that has failed.
    newest = max(tasks, key=lambda task: task.meta.created_at or 0)
    kept = sum(is_active(task) and is_live(task) for task in tasks if task is not newest)
    return history[: max(len(tasks) - kept - max(limit, 1), 0)]


def _is_needed(task: Task, tasks: list[Task]) -> bool:
    """Return whether a task has its slot's state or data, or its end has not been handled yet."""
    if any(other.slot_state and other.slot_state.files_from == task.id for other in tasks):
        return True
    return task.slot_state is not None or _is_unhandled(task, tasks) or _has_data(task, tasks)


def _has_data(task: Task, tasks: list[Task]) -> bool:
    """Return whether a task is the only record of its slot's volumes, until another one runs."""
    if not (_has_volumes(task) and has_run(task)):
        return False
    created_at = task.meta.created_at or 0
    return not any(has_run(other) and (other.meta.created_at or 0) > created_at for other in tasks)


def _has_volumes(task: Task) -> bool:
    volumes = task.status.volumes
    return volumes is not None and (volumes.has_local or bool(volumes.anonymous_paths))


def _is_unhandled(task: Task, tasks: list[Task]) -> bool:
    newest = max(other.meta.created_at or 0 for other in tasks)
    return is_active(task) and (task.meta.created_at or 0) == newest


def _replaced_success(view: View, task: Task) -> str:
    """Return the ID of the predecessor of a task, if it has succeeded and needs no restart."""
    old = view.tasks.get(task.slot_state.moved_task) if task.slot_state else None
    if old is None or old.status.state is not TaskState.COMPLETE:
        return ""
    return "" if restart_policy_of(old.spec).after_success else old.id


def slot_of(task: Task) -> Slot:
    """Return the slot key that a task shares with its replacements.

    The key is (service ID, slot number, node ID). Only tasks without a slot number have a node ID.
    """
    node_id = "" if task.slot else task.node_id
    return task.service_id, task.slot, node_id


def _remove(tx: Transaction, task_id: str) -> None:
    task = tx.tasks.get(task_id)
    if task is not None:
        remove_task(tx, task)
