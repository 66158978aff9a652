"""Explains why a task must wait for its data.

Either a removed service is still writing to the data, or the node that has it is unavailable. This
module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from manager.cluster.homes import homes_of
from manager.cluster.tasks import (
    ended_by_itself,
    has_anonymous_volumes,
    has_run,
    has_started,
    is_assigned,
)
from manager.scheduler.slots import Slot
from manager.store import View, name_of
from swarm.model import Node, Service, SlotHome, Task
from swarm.reports.homes import status_of
from swarm.reports.restore import is_lost, replace_command
from swarm.reports.rollout import RolloutWait, WaitCause
from swarm.settings.local_data import is_sticky
from swarm.settings.pins import pin_of
from swarm.specs import writable_sources_of

MAX_RETRIES: Final = 3
"""Number of restarts after which a slot that cannot start leaves its anonymous volumes behind."""


def why_wait(
    view: View, service: Service, may_be_running: Callable[[Task], bool]
) -> dict[int | None, RolloutWait]:
    """Return why slots must wait for removed services that still write to the same storage.

    The keys are the slots that must wait; None stands for all. Nodes do not matter, because storage
    may be shared. A service that has been started already was meant to run beside the other one,
    but a sticky slot always waits for its own predecessor.
    """
    reasons: dict[int | None, RolloutWait] = {}
    name = service.spec.annotations.name
    for node_id in sorted({home.node_id for home in homes_of(view, service.spec).values()} - {""}):
        for task in view.tasks.by_node(node_id):
            is_removed = task.service_annotations.name == name and task.service_id != service.id
            if is_removed and has_anonymous_volumes(task) and may_be_running(task):
                reasons[task.slot] = _wait_for_removed(view, task, "the same anonymous volumes")
    sources = writable_sources_of(service.spec.task)
    if not sources:
        return reasons
    is_started = any(map(is_assigned, view.tasks.by_service(service.id)))
    if is_started and not is_sticky(service.spec):
        return reasons
    for task in view.tasks.writing_to(sources):
        if not task.service_id or task.service_id in view.services:
            continue
        if is_started and task.service_annotations.name != name:
            continue
        shared = sources & writable_sources_of(task.spec)
        if shared and may_be_running(task):
            wait = _wait_for_removed(view, task, min(shared))
            reasons.setdefault(task.slot if is_started else None, wait)
    return reasons


def _wait_for_removed(view: View, task: Task, data: str) -> RolloutWait:
    node = name_of(view.nodes.require(task.node_id)) or task.node_id
    text = (
        f"waiting for task {task.id} of the removed service {task.service_annotations.name}"
        f" to stop on {node}, because it writes to {data}"
    )
    return RolloutWait(WaitCause.VOLUME, text, node_id=task.node_id)


def node_with_anonymous_volumes(view: View, slot: Slot) -> Node | None:
    """Return the node that a slot's next task prefers, because the last one left volumes there.

    A node on which the slot's tasks keep failing to start is not preferred.
    """
    started = filter(has_started, slot.tasks)
    last = max(started, key=lambda task: task.meta.created_at or 0, default=None)
    if last is None or not has_anonymous_volumes(last):
        return None
    head = slot.head
    could_not_start = head is not None and ended_by_itself(head) and not has_run(head)
    if (
        head
        and could_not_start
        and head.node_id == last.node_id
        and slot.state.restarts >= MAX_RETRIES
    ):
        return None
    return view.nodes.get(last.node_id)


def why_not_home(
    view: View, service: Service, slot: Slot, explain: Callable[[Node], str]
) -> RolloutWait:
    """Return why a sticky slot cannot run on the node that has its data.

    ``explain`` supplies the reason if that node is available but unsuitable.
    """
    node = view.nodes.get(slot.home)
    home = slot.stored_home
    if home is None or home.node_id != slot.home:
        home = SlotHome(
            service=service.spec.annotations.name, slot=slot.key.number, node_id=slot.home
        )
    status = status_of(home, view.nodes.all(), is_stored=home is slot.stored_home)
    problem = status.problem
    if node is not None and not problem:
        problem = f"is not suitable{explain(node)}"
    text = (
        f"waiting for node {status.hostname}, which has this slot's data and {problem};"
        f" {status.advice}"
    )
    return RolloutWait(WaitCause.HOME, text, node_id=slot.home)


def why_not_at_pin(view: View, service: Service) -> str:
    """Explain a constraint that is not in the user's file, if its node is lost."""
    node_id = pin_of(service.spec)
    if not node_id or not is_lost(view.nodes.get(node_id)):
        return ""
    status = status_of(SlotHome(node_id=node_id), view.nodes.all())
    return (
        f"waiting for node {status.hostname}, to which 'swarm deploy' has pinned this service and"
        f" which {status.problem}; once another node has its files and volumes, run"
        f" '{replace_command(node_id, status.successor)}'"
    )


def why_not_at_files(node: Node, explain: Callable[[Node], str]) -> RolloutWait:
    """Return why a slot cannot start on the node that has the files of its earlier container."""
    status = status_of(SlotHome(node_id=node.id), [node])
    problem = status.problem or f"is not suitable{explain(node)}"
    text = (
        f"waiting for node {status.hostname}, which has the files of this slot's container and"
        f" {problem}; 'swarm node update --availability drain {node.id}' starts it elsewhere"
        " without them"
    )
    return RolloutWait(WaitCause.HOME, text, node_id=node.id)
