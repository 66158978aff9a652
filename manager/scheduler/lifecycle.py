"""Stops, starts and restarts a service, without a change to its spec or its rollback target.

These transactions only record the wish. :class:`~manager.scheduler.upkeep.Upkeep` then stops and
revives the slots, and a restart proceeds as an update does.
"""

from __future__ import annotations

from dataclasses import replace

from manager.cluster import schedules
from manager.cluster.rollback_targets import without_superseded
from manager.cluster.services import (
    ACTIVE,
    PAUSED,
    UpdateKind,
    has_external_scheduler,
    has_outdated_task,
)
from manager.cluster.tasks import is_active
from manager.scheduler.restarts import has_run_to_end
from manager.scheduler.slots import Slot, group_by_slot
from manager.store import Transaction, View, name_of
from swarm.errors import PreconditionError
from swarm.model import Service, UpdateState, UpdateStatus
from swarm.status_messages import is_rebalance


def stop_service(tx: Transaction, service: Service) -> None:
    """Mark a service as stopped. That ends a rebalance or a restart, but not an update."""
    _check_supported(tx, service)
    if service.stopped:
        return
    status = service.update_status
    if status is not None and is_rebalance(status):
        status = None
    tx.update(replace(service, stopped=True, update_status=status))


def start_service(tx: Transaction, service: Service) -> None:
    """Have the slots of a service run again, unless they have finished."""
    if service.job_status is None and not has_external_scheduler(tx, service):
        for slot in _unfinished_slots(tx, service):
            if slot.head is not None and not is_active(slot.head):
                tx.update(replace(slot.head, slot_state=replace(slot.state, stopped=True)))
    if service.stopped:
        tx.update(_started(tx, service))


def restart_service(tx: Transaction, service: Service) -> None:
    """Begin to replace the unfinished tasks of a service, or start it if it is stopped."""
    if service.stopped or service.job_status is not None:
        start_service(tx, service)
        return
    _check_supported(tx, service)
    status = service.update_status or UpdateStatus()
    if status.state in ACTIVE | PAUSED and not is_rebalance(status):
        problem = (
            "in progress: wait for it"
            if status.state in ACTIVE
            else "paused: deploy again, or roll back"
        )
        kind = UpdateKind.of(service)
        raise PreconditionError(
            f"cannot restart service {name_of(service)}, whose {kind} is {problem}"
        )
    if _unfinished_slots(tx, service):
        status = UpdateStatus(
            state=UpdateState.UPDATING,
            started_at=tx.now,
            message=f"{UpdateKind.RESTART} in progress",
            rebalance=True,
            restart=True,
        )
        tx.update(replace(service, update_status=status))


def _check_supported(view: View, service: Service) -> None:
    if has_external_scheduler(view, service):
        raise PreconditionError(
            f"service {name_of(service)} has an external scheduler, which decides when its tasks"
            " run: scale or update it instead"
        )


def _unfinished_slots(view: View, service: Service) -> list[Slot]:
    groups = group_by_slot(service, view.tasks.by_service(service.id))
    slots = (Slot(view, service, key, tasks) for key, tasks in groups.items())
    return [slot for slot in slots if slot.head and not has_run_to_end(service, slot.head)]


def _started(tx: Transaction, service: Service) -> Service:
    """Return a stopped service as it starts.

    If its spec has not run everywhere, the start is monitored as an update, and may be rolled back.
    """
    status = service.update_status
    state = status.state if status else UpdateState.UNKNOWN
    if service.job_status is not None:
        job = schedules.after_stop(service.job_status, service.spec, tx.now)
        service = replace(service, job_status=job)
        status = schedules.update_status(job, tx.now)
    elif UpdateKind.of(service) is UpdateKind.ROLLBACK:
        status = UpdateStatus(
            state=UpdateState.ROLLBACK_STARTED, started_at=tx.now, message="rollback in progress"
        )
    elif state in ACTIVE | PAUSED or has_outdated_task(tx, service):
        status = UpdateStatus(
            state=UpdateState.UPDATING, started_at=tx.now, message="update in progress"
        )
    return without_superseded(replace(service, stopped=False, update_status=status))
