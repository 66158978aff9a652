"""Describes the tasks of a project in Compose's terms: replicas, states and health."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from swarmctl.cli.printing.output import Row, timestamp
from swarmctl.cli.views import hostname
from swarmctl.text import natural

_STATES: Final = {
    "starting": "running",
    "running": "running",
    "complete": "exited",
    "shutdown": "exited",
    "failed": "exited",
    "rejected": "exited",
    "remove": "removing",
    "orphaned": "dead",
}
"""The states of containers, for those of tasks. In all earlier states, a container is created."""

CURRENT_STATES: Final = frozenset({"created", "running", "unknown"})


class Replica:
    """A task, with the short name and the JSON of its service, and its node if it has one."""

    def __init__(self, task: Row, key: str, service: Row, node: Row | None) -> None:
        self.task = task
        self.key = key
        self.service = service
        self.node = (node and hostname(node)) or task.get("NodeID", "")
        self.is_reachable = node is not None and node["Status"]["State"] == "ready"
        mode = service["Spec"]["Mode"]
        self.index: int = task.get("Slot", 0) + ("ReplicatedJob" in mode)
        """Counts from 1, like Compose's containers. It is 0 in a global service."""
        self.name = f"{key}-{self.index or self.node}".removesuffix("-")

    @property
    def is_cancelled(self) -> bool:
        """Whether the task was stopped before it had a node, so that it stays pending for good."""
        return self.task.get("DesiredState") == "shutdown" and not self.task.get("NodeID")

    @property
    def state(self) -> str:
        """The container's state, or ``unknown`` if it ran when its node was last heard of."""
        if self.is_cancelled:
            return "exited"
        state = _STATES.get(self.task["Status"]["State"], "created")
        return "unknown" if state == "running" and not self.is_reachable else state

    @property
    def health(self) -> str:
        """``starting``, ``healthy``, or empty unless the spec has a health check.

        A task that fails its check is stopped, so a running one is never unhealthy.
        """
        test = self.task["Spec"].get("ContainerSpec", {}).get("Healthcheck", {}).get("Test")
        if self.state != "running" or not test or test[0] == "NONE":
            return ""
        return "starting" if self.task["Status"]["State"] == "starting" else "healthy"

    def order(self) -> tuple[Any, ...]:
        """Return a key that sorts by service and replica, with the newest task first."""
        return natural(self.key), natural(self.name), -timestamp(self.task["CreatedAt"])


def replicas_of(
    services: Mapping[str, Row], tasks: Iterable[Row], nodes: Iterable[Row]
) -> list[Replica]:
    """Return those tasks that belong to ``services``, which are by short name, in order."""
    keys = {service["ID"]: key for key, service in services.items()}
    nodes_by_id = {node["ID"]: node for node in nodes}
    replicas = []
    for task in tasks:
        if key := keys.get(task.get("ServiceID")):
            replicas.append(Replica(task, key, services[key], nodes_by_id.get(task.get("NodeID"))))
    return sorted(replicas, key=Replica.order)
