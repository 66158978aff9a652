"""Applies the scheduler's plans in store transactions.

Slots and services that have changed since they were planned are left to the next plan.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from manager.cluster.devices import annotations_for_tasks
from manager.cluster.homes import homes_of, set_homes
from manager.cluster.placement import PlacementError, Placer
from manager.cluster.rollback_targets import without_superseded
from manager.cluster.services import UpdateKind, roll_back_service
from manager.cluster.tasks import (
    ended_by_itself,
    has_ended,
    has_run,
    is_active,
    is_assigned,
    job_iteration,
    remove_task,
)
from manager.scheduler.slots import NewTask, Slot, SlotKey, group_by_slot
from manager.store import Transaction
from swarm.errors import InvariantError, SwarmError
from swarm.model import (
    Annotations,
    Endpoint,
    JobStatus,
    Service,
    Task,
    TaskState,
    TaskStatus,
    UpdateState,
    UpdateStatus,
)
from swarm.scheduler.model import TaskPlacement
from swarm.settings.local_data import holds_data, is_labelled_sticky, may_have_homes


@dataclass(slots=True, kw_only=True)
class Outcome:
    """The result of applying the plans for a batch of slots.

    Attributes:
        is_complete: everything was done as planned.
        refused: why a task could not be placed on a node, by node id.
    """

    is_complete: bool = True
    refused: dict[str, str] = field(default_factory=dict)


def write_slots(
    tx: Transaction, service: Service, slots: Sequence[Slot], new_id: Callable[[], str]
) -> Outcome:
    """Apply the planned changes of ``slots`` to the store."""
    if tx.services.get(service.id) != service:
        return Outcome(is_complete=False)
    outcome = Outcome()
    placer = Placer(tx)
    stored: dict[SlotKey, list[Task]] = {}
    for number in {slot.key.number for slot in slots}:
        if tasks := tx.tasks.by_slot(service.id, number):
            stored |= group_by_slot(service, tasks)
    homes = homes_of(tx, service.spec)
    has_homes = may_have_homes(service.spec)
    new_homes: dict[int, str | None] = {}
    for slot in slots:
        is_released = homes.get(slot.key.number) != slot.stored_home
        if is_released or (slot.key in stored and _is_stale(slot, stored[slot.key])):
            outcome.is_complete = False
            continue
        if has_homes and _has_new_evidence(service, slot, stored.get(slot.key, ())):
            outcome.is_complete = False
            continue
        if slot.has_new_home:
            new_homes[slot.key.number] = slot.home or None
        for task in slot.tasks:
            if task.id in slot.changes:
                _change(tx, task, slot.changes[task.id])
        new = slot.new
        if new is None or (new.task_id and new.task_id not in tx.tasks):
            continue
        task_id = new.task_id or new_id()
        if new.node_id:
            try:
                placement = TaskPlacement(
                    node_id=new.node_id,
                    service_id=service.id,
                    slot=slot.key.number,
                    desired_state=new.desired_state,
                )
                placer.place(
                    placement,
                    task_id,
                    slot_state=slot.state,
                    resources=new.resources,
                    predecessor=new.predecessor,
                )
                continue
            except PlacementError as error:
                reason = f"{error.refusal.message}; {error.refusal.help}"
                outcome.is_complete = False
                outcome.refused[new.node_id] = reason
                if new.task_id:
                    continue
                new = replace(new, error=f"no suitable node ({reason})")
        _write_pending(tx, _pending(tx, service, slot, new, task_id))
    if new_homes:
        paths = {slot.key.number: slot.anonymous_paths for slot in slots}
        set_homes(tx, service, new_homes, paths)
    return outcome


def write_status(tx: Transaction, service: Service, status: UpdateStatus) -> bool:
    """Store the status of a service update, or start its rollback.

    Return False if the service has changed since it was planned.
    """
    if tx.services.get(service.id) != service:
        return False
    is_rolling_back = UpdateKind.of(service) is UpdateKind.ROLLBACK
    if status.state is UpdateState.ROLLBACK_STARTED and not is_rolling_back:
        try:
            with tx.part():
                roll_back_service(tx, service, failure=status.message)
        except InvariantError:
            raise
        except SwarmError as error:  # for example, a secret of the previous spec was removed
            message = f"update paused, because it cannot be rolled back: {error}"
            status = replace(status, state=UpdateState.PAUSED, message=message)
        else:
            return True
    tx.update(without_superseded(replace(service, update_status=status)))
    return True


def write_job_status(tx: Transaction, service: Service, status: JobStatus) -> bool:
    """Store the start or end of a job's run. Return False if the service has changed meanwhile."""
    if tx.services.get(service.id) != service:
        return False
    tx.update(replace(service, job_status=status))
    return True


def withdraw_unstarted(tx: Transaction, task_id: str) -> None:
    """Remove an unstarted task after its service has moved to an external scheduler."""
    task = tx.tasks.get(task_id)
    if task is not None and is_waiting(task):
        remove_task(tx, task)


def is_waiting(task: Task) -> bool:
    """Return whether the built-in scheduler has yet to assign or start a task."""
    return (
        task.slot_state is not None
        and is_active(task)
        and (task.desired_state < TaskState.RUNNING or not is_assigned(task))
    )


def _is_stale(slot: Slot, tasks: Sequence[Task]) -> bool:
    """Return whether a slot's tasks have changed in a way that invalidates its plan."""
    if _active(tasks) - _active(slot.tasks):
        return True  # an earlier write was committed after all
    for task in tasks:
        planned = slot.changes.get(task.id)
        if planned is None or planned.desired_state is not TaskState.SHUTDOWN:
            continue
        if task.status.state is TaskState.RUNNING and planned.status.state < TaskState.RUNNING:
            return True  # The task has started since the plan, so it may have to stay.
    # A task that has ended meanwhile, such as a job's, may need no replacement.
    replaced = [task for task in slot.tasks if task.slot_state and task.slot_state.vacated]
    if slot.head is not None and (slot.new is not None or slot.state.vacated):
        replaced.append(slot.head)
    unfinished = {task.id for task in replaced if not ended_by_itself(task)}
    return any(task.id in unfinished and ended_by_itself(task) for task in tasks)


def _has_new_evidence(service: Service, slot: Slot, tasks: Sequence[Task]) -> bool:
    """Return whether a slot without a home node has run a task with data since it was planned."""
    if slot.stored_home is not None and slot.stored_home.node_id:
        return False
    known = {task.id for task in slot.tasks if has_run(task)}
    new = [task for task in tasks if has_run(task) and task.id not in known]
    return any(is_labelled_sticky(service.spec) or holds_data(service.spec, task) for task in new)


def _active(tasks: Sequence[Task]) -> set[tuple[str, bool]]:
    return {(task.id, is_assigned(task)) for task in tasks if is_active(task)}


def _change(tx: Transaction, seen: Task, planned: Task) -> None:
    task = tx.tasks.get(seen.id)
    if task is None:
        return
    if planned.desired_state >= TaskState.REMOVE and has_ended(tx, task):
        remove_task(tx, task)
        return
    tx.update(
        replace(
            task,
            desired_state=max(task.desired_state, planned.desired_state),
            slot_state=planned.slot_state,
            status=task.status if planned.status is seen.status else planned.status,
        )
    )


def _pending(tx: Transaction, service: Service, slot: Slot, new: NewTask, task_id: str) -> Task:
    """Build a pending task, which has no addresses and is not sent to any node.

    Its error message explains why it is pending.
    """
    number, node_id = slot.key
    name = f"{service.spec.annotations.name}.{number or node_id or 0}.{task_id}"
    return Task(
        id=task_id,
        spec=service.spec.task,
        service_id=service.id,
        slot=number,
        node_id=node_id,
        annotations=Annotations(name=name),
        service_annotations=annotations_for_tasks(service.spec),
        status=TaskStatus(
            state=TaskState.PENDING,
            timestamp=tx.now,
            message="pending task scheduling",
            err=new.error,
        ),
        desired_state=new.desired_state,
        endpoint=Endpoint(spec=service.spec.endpoint),
        spec_version=service.spec_version,
        job_iteration=job_iteration(service),
        slot_state=replace(slot.state, node_id=""),
    )


def _write_pending(tx: Transaction, task: Task) -> None:
    old = tx.tasks.get(task.id)
    if old is None:
        tx.create(task)
    else:
        tx.update(replace(task, meta=old.meta))
