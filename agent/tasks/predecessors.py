"""Finds the containers that the earlier tasks of a replica have left on this node."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from agent.engines.adapter import Adapter
from agent.tasks.spec import SERVICE_LABEL
from swarm.model import Task
from swarm.settings.one_off import origin_of

_NAME_LABEL: Final = "com.docker.swarm.task.name"


class Replica(NamedTuple):
    """A slot of a service. ``slot`` is the node's ID if the service is global, as in templates."""

    service_id: str
    service: str
    slot: str

    @classmethod
    def of(cls, task: Task) -> Replica:
        """Return a task's replica. That of a one-off task is the one that it copies."""
        if origin := origin_of(task.service_annotations.labels):
            return cls(origin.service_id, origin.name, str(origin.slot or task.node_id))
        return cls(task.service_id, task.service_annotations.name, str(task.slot or task.node_id))


async def started_containers(engine: Adapter, replica: Replica) -> list[dict[str, Any]]:
    """List the containers of a replica that run or have run, beginning with the newest."""
    prefix = f"{replica.service}.{replica.slot}."
    containers = []
    for container in await engine.containers(f"{SERVICE_LABEL}={replica.service_id}"):
        has_started = container["State"] not in {"created", "configured"}
        if has_started and container["Labels"].get(_NAME_LABEL, "").startswith(prefix):
            containers.append(container)
    return sorted(containers, key=lambda container: container["Created"], reverse=True)
