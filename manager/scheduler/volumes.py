"""Keeps a new service from starting on the data that a removed one still writes. No I/O."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from manager.cluster.tasks import is_assigned
from manager.store import View, name_of
from swarm.model import Service, Task, TaskSpec
from swarm.specs import container_of


def why_wait(view: View, service: Service, may_be_running: Callable[[Task], bool]) -> str:
    """Return which task of a removed service writes to a volume or host path of this one; empty if none does.

    Nodes do not matter, because storage may be shared. A service that has been started already does not wait: it was
    meant to run beside the other one.
    """
    sources = _writable_sources(service.spec.task.container)
    if not sources or any(map(is_assigned, view.tasks.by_service(service.id))):
        return ""
    for task in view.tasks:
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


@lru_cache(maxsize=256)
def _writable_sources(container: bytes | None) -> frozenset[str]:
    mounts = container_of(TaskSpec(container=container)).mounts
    return frozenset(mount.source for mount in mounts if mount.source and not mount.read_only)
