"""Explains why a task must wait for its data.

Either a removed service is still writing to the data, or the node that has it is unavailable. This
module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable

from manager.cluster.tasks import is_assigned
from manager.scheduler.slots import Slot
from manager.store import View, name_of
from swarm.model import Node, Service, SlotHome, Task
from swarm.reports.homes import status_of
from swarm.reports.restore import is_lost, replace_command
from swarm.reports.rollout import RolloutWait, WaitCause
from swarm.settings.local_data import is_sticky
from swarm.settings.pins import pin_of
from swarm.specs import writable_sources_of


def why_wait(
    view: View, service: Service, may_be_running: Callable[[Task], bool]
) -> dict[int | None, RolloutWait]:
    """Return why slots must wait for removed services that still write to the same storage.

    The keys are the slots that must wait; None stands for all. Nodes do not matter, because storage
    may be shared. A service that has been started already was meant to run beside the other one,
    but a sticky slot always waits for its own predecessor.
    """
    sources = writable_sources_of(service.spec.task)
    if not sources:
        return {}
    has_started = any(map(is_assigned, view.tasks.by_service(service.id)))
    if has_started and not is_sticky(service.spec):
        return {}
    reasons: dict[int | None, RolloutWait] = {}
    for task in view.tasks.writing_to(sources):
        owner = task.service_annotations.name
        if not task.service_id or task.service_id in view.services:
            continue
        if has_started and owner != service.spec.annotations.name:
            continue
        shared = sources & writable_sources_of(task.spec)
        if shared and may_be_running(task):
            node = name_of(view.nodes.require(task.node_id)) or task.node_id
            text = (
                f"waiting for task {task.id} of the removed service {owner}"
                f" to stop on {node}, because it writes to {min(shared)}"
            )
            wait = RolloutWait(WaitCause.VOLUME, text, node_id=task.node_id)
            reasons.setdefault(task.slot if has_started else None, wait)
    return reasons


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
