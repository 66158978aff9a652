"""Why a task waits for its data: a removed service still writes it, or its node is away. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from manager.cluster.tasks import is_assigned
from manager.scheduler.slots import Slot
from manager.store import View, name_of
from swarm.caching import bytes_cache
from swarm.model import Node, NodeAvailability, NodeState, Service, Task, TaskSpec
from swarm.specs import container_of


def why_wait(view: View, service: Service, may_be_running: Callable[[Task], bool]) -> str:
    """Return which task of a removed service writes to a volume or host path of this one; empty if none does.

    Nodes do not matter, because storage may be shared. A service that has been started already does not wait: it was
    meant to run beside the other one.
    """
    sources = _writable_sources(service.spec.task.container)
    if not sources or any(map(is_assigned, view.tasks.by_service(service.id))):
        return ""
    for task in view.tasks.writing_to(sources):
        if (
            task.service_id
            and task.service_id not in view.services
            and may_be_running(task)
            and (shared := sources & _writable_sources(task.spec.container))
        ):
            node = name_of(view.nodes.require(task.node_id)) or task.node_id
            return (
                f"waiting for task {task.id} of the removed service {task.service_annotations.name}"
                f" to stop on {node}, because it writes to {min(shared)}"
            )
    return ""


def why_not_home(view: View, service: Service, slot: Slot, explain: Callable[[Node], str]) -> str:
    """Return why a sticky slot cannot run at home; ``explain`` knows the reasons for a node that is available."""
    node = view.nodes.get(slot.home)
    name = name_of(node) if node else slot.stored_home and slot.stored_home.hostname
    if node is None:
        reason = "was removed"
    elif node.status.state is not NodeState.READY:
        reason = "is down" if node.status.state is NodeState.DOWN else "is not ready"
    elif node.spec.availability is not NodeAvailability.ACTIVE:
        reason = "is drained" if node.spec.availability is NodeAvailability.DRAIN else "is paused"
    else:
        reason = f"is not suitable{explain(node).removeprefix('no suitable node')}"
    return (
        f"waiting for node {name or slot.home}, which has this slot's data and {reason};"
        f" 'swarm service release {service.spec.annotations.name}.{slot.key[0]}' starts it"
        " elsewhere without the data"
    )


@bytes_cache(maxsize=256)
def _writable_sources(container: bytes | None) -> frozenset[str]:
    mounts = container_of(TaskSpec(container=container)).mounts
    return frozenset(mount.source for mount in mounts if mount.source and not mount.read_only)
