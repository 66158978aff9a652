"""Previews the effects of draining a node, by running the planner and discarding its changes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Literal, NamedTuple

from manager.cluster.homes import homes_of
from manager.cluster.service_addressing import addressing_of
from manager.cluster.services import has_external_scheduler
from manager.cluster.tasks import (
    has_anonymous_volumes,
    is_active,
    is_live,
    is_started,
    may_be_running,
)
from manager.scheduler.executor import write_slots
from manager.scheduler.planner import plan_service
from manager.store import Transaction, View
from swarm.model import NodeAvailability, Service, Task, TaskState
from swarm.settings.local_data import is_labelled_sticky, unprotected_data


class Effect(NamedTuple):
    """The effect of a node drain on one slot. ``slots.proto`` describes the fields."""

    name: str
    action: Literal["move", "stop", "wait", "stay"]
    detail: str = ""
    to_node_id: str = ""


class Rehearsal(NamedTuple):
    """The effects of a node drain, and the names of the services that it leaves without a task."""

    effects: list[Effect]
    outages: list[str]


def rehearse_drain(view: View, node_id: str, now: int, new_id: Callable[[], str]) -> Rehearsal:
    """Return the effects that draining a node would have."""
    with view.sandbox(now) as tx:
        return _drain(tx, node_id, new_id)


def _drain(tx: Transaction, node_id: str, new_id: Callable[[], str]) -> Rehearsal:
    node = tx.nodes.require(node_id)
    tx.update(replace(node, spec=replace(node.spec, availability=NodeAvailability.DRAIN)))
    local: dict[str, dict[int, Task]] = {}
    for task in tx.tasks.by_node(node_id):
        if is_active(task) and is_live(task):
            local.setdefault(task.service_id, {})[task.slot] = task
    effects: list[Effect] = []
    outages = []
    for service in tx.services.all():
        tasks = local.get(service.id, {})
        kept: set[int] = set()
        if tasks and not has_external_scheduler(tx, service):
            was_serving = _is_serving(tx, service)
            _plan(tx, service, new_id)
            if was_serving and not _is_serving(tx, service):
                outages.append(service.spec.annotations.name)
            kept = {slot for slot, task in tasks.items() if _awaits_other_replica(tx, task)}
            _free_addresses(tx, service, tasks, new_id)
        for slot, task in tasks.items():
            effects.append(_effect(tx, service, task, is_kept=slot in kept))
        effects += _later_runs(tx, service, node_id, tasks)
    return Rehearsal(sorted(effects), sorted(outages))


def _plan(tx: Transaction, service: Service, new_id: Callable[[], str]) -> None:
    plan = plan_service(tx, service, tx.now)
    write_slots(tx, service, plan.slots, new_id)


def _awaits_other_replica(view: View, task: Task) -> bool:
    """Return whether a task is kept although its own replacement is not being started."""
    others = (it for it in view.tasks.by_slot(task.service_id, task.slot) if it.id != task.id)
    is_replaced = any(is_active(other) and is_started(other) for other in others)
    return is_active(view.tasks.require(task.id)) and not is_replaced


def _free_addresses(
    tx: Transaction, service: Service, tasks: dict[int, Task], new_id: Callable[[], str]
) -> None:
    """End the tasks with a fixed address, because only then do their replacements get nodes."""
    if slots := tasks.keys() & addressing_of(service.spec).slots.keys():
        for slot in slots:
            task = tx.tasks.require(tasks[slot].id)
            status = replace(task.status, state=TaskState.SHUTDOWN)
            tx.update(replace(task, desired_state=TaskState.SHUTDOWN, status=status))
        _plan(tx, service, new_id)


def _is_serving(view: View, service: Service) -> bool:
    """Return whether a service that is not a job has a running task that is to stay."""
    return service.job_status is None and any(
        is_active(task) and task.status.state is TaskState.RUNNING and may_be_running(view, task)
        for task in view.tasks.by_service(service.id)
    )


def _effect(view: View, service: Service, task: Task, *, is_kept: bool) -> Effect:
    spec = service.spec
    is_numbered = spec.replicated is not None or spec.replicated_job is not None
    name = spec.annotations.name
    if is_numbered:
        name += f".{task.slot}"
    if has_external_scheduler(view, service):
        return Effect(name, "stay", "its external scheduler decides")
    if not is_numbered:
        return Effect(name, "stop", "the service is global")
    successors = []
    for other in view.tasks.by_slot(service.id, task.slot):
        is_elsewhere = other.node_id != task.node_id
        if is_active(other) and is_elsewhere and other.job_iteration == task.job_iteration:
            successors.append(other)
    if not successors:
        return Effect(name, "stop", "its restart policy allows no replacement")
    if node_id := successors[0].node_id:
        notes = []
        if is_kept:
            notes.append("once another replica serves elsewhere")
        if data := unprotected_data(spec):
            notes.append(f"it leaves {', '.join(data)} behind")
        if has_anonymous_volumes(task):
            notes.append("it gets new anonymous volumes")
        return Effect(name, "move", "; ".join(notes), node_id)
    is_tied = is_labelled_sticky(spec) or task.slot in homes_of(view, spec)
    reason = "its data is on this node" if is_tied else successors[0].status.err
    return Effect(name, "wait", reason)


def _later_runs(
    view: View, service: Service, node_id: str, running: dict[int, Task]
) -> Iterator[Effect]:
    if service.stopped or service.job_status is None or service.job_status.next_execution is None:
        return
    for slot, home in homes_of(view, service.spec).items():
        if home.node_id == node_id and slot not in running:
            yield Effect(f"{home.service}.{slot}", "wait", "its next run needs this node's data")
