"""Which node gets a new task of a service, and why none does. No I/O.

Source: SwarmKit ``manager/scheduler/filter.go``, also for the words of the explanations.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, TypeAlias

from manager.cluster.nodes import can_run
from manager.cluster.tasks import is_current, runtime_of
from manager.store import View
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.model import Node, NodeAvailability, NodeState, Resources, Service, TaskState
from swarm.scheduler.constraints import has_platform, satisfies, spread_keys, value_of

REJECTION_MEMORY: Final = 300 * 1_000_000_000
"""How long a node that has rejected a task is the last choice for its service, in nanoseconds."""

# Reasons, with "{}" for the number of nodes.
_NOT_AVAILABLE: Final = "{} not available for new tasks"
_CONSTRAINTS: Final = "scheduling constraints not satisfied on {}"
_PLATFORM: Final = "unsupported platform on {}"
_NO_ENGINE: Final = "no container engine on {}: install Docker or Podman there"
_NO_RUNTIME: Final = "unsupported kind of task on {}"
_FULL: Final = "max replicas per node limit exceeded on {}"
_TOO_SMALL: Final = "insufficient resources on {}"


_Rank: TypeAlias = tuple[int, tuple[int, ...], int, int, str, Node]


class NodeChooser:
    """Chooses nodes for the tasks of a service.

    The best node is one that has not rejected a task of the service recently. Then, it is in the group with the fewest
    tasks of the service, if the service has a preference for groups (``--placement-pref``). Of these nodes, it has the
    fewest tasks of the service, and then the fewest tasks.

    Args:
        view: the state of the cluster.
        service: the service.
        now: nanoseconds since the epoch.
        refused: why tasks of the service could not be placed on some nodes, by node id.
    """

    def __init__(self, view: View, service: Service, now: int, refused: Mapping[str, str]) -> None:
        self.nodes: list[Node] = []
        self._why_not: Counter[str] = Counter()
        for node in view.nodes.all():
            reason = refused.get(node.id) or _why_not(node, service)
            if reason:
                self._why_not[reason] += 1
            else:
                self.nodes.append(node)
        self._view = view
        self._service = service
        self._placement = specs_pb2.Placement.FromString(service.spec.task.placement or b"")
        self._reservation = reservation(service.spec.task.resources)
        self._rejections = Counter(
            task.node_id
            for task in view.tasks.by_service(service.id)
            if task.status.state is TaskState.REJECTED
            and is_current(service, task)
            and now - (task.status.timestamp or 0) < REJECTION_MEMORY
        )
        self._spread_keys = spread_keys(service.spec.task.placement)
        self._by_group: Counter[tuple[str, ...]] = Counter()
        self._best: list[_Rank] | None = None
        """A heap of the nodes that may have room."""
        self._of_service: Counter[str] = Counter()
        self._total: Counter[str] = Counter()
        self._cpus: Counter[str] = Counter()
        self._memory: Counter[str] = Counter()

    @property
    def has_untried_node(self) -> bool:
        """Whether a node is left that has not rejected a task of the service recently."""
        return any(node.id not in self._rejections for node in self.nodes)

    def choose(self, only: str = "") -> str | None:
        """Return a node and count the new task; None if there is no suitable one.

        Args:
            only: the id of one of the nodes, to consider no other.
        """
        if self._best is None:
            self._count()
            self._best = list(map(self._rank, self.nodes))
            heapq.heapify(self._best)
        if only:
            if self._why_full(self._view.nodes.require(only)):
                return None
            self._add(only, self._reservation, of_service=True)
            return only
        while self._best:
            node = self._best[0][-1]
            if self._why_full(node):
                heapq.heappop(self._best)
                continue
            rank = self._rank(node)
            if rank != self._best[0]:  # another node of its group got a task
                heapq.heapreplace(self._best, rank)
                continue
            self._add(node.id, self._reservation, of_service=True)
            heapq.heapreplace(self._best, self._rank(node))
            return node.id
        return None

    def _rank(self, node: Node) -> _Rank:
        key = node.id
        groups = tuple(self._by_group[group] for group in self._groups(node))
        return self._rejections[key], groups, self._of_service[key], self._total[key], key, node

    def _groups(self, node: Node) -> list[tuple[str, ...]]:
        """Return the groups of a node, from the largest to the smallest."""
        values = [value_of(node, key) for key in self._spread_keys]
        return [tuple(values[: length + 1]) for length in range(len(values))]

    def explain(self) -> str:
        """Return why there is no suitable node."""
        reasons = self._why_not + Counter(filter(None, map(self._why_full, self.nodes)))
        text = "; ".join(
            reason.replace("{}", "1 node" if count == 1 else f"{count} nodes")
            for reason, count in reasons.most_common()
        )
        return f"no suitable node ({text})" if text else "no suitable node"

    def _why_full(self, node: Node) -> str:
        limit = self._placement.max_replicas
        if limit and self._of_service[node.id] >= limit:
            return _FULL
        wanted = self._reservation
        if not wanted.nano_cpus and not wanted.memory_bytes:
            return ""
        offered = (node.description.resources if node.description else None) or Resources()
        fits = (
            self._cpus[node.id] + wanted.nano_cpus <= offered.nano_cpus
            and self._memory[node.id] + wanted.memory_bytes <= offered.memory_bytes
        )
        return "" if fits else _TOO_SMALL

    def _count(self) -> None:
        """Count the tasks of the cluster; only done if a task is to be placed."""
        for task in self._view.tasks.all():
            if task.desired_state <= TaskState.RUNNING >= task.status.state and task.node_id:
                self._add(
                    task.node_id,
                    reservation(task.spec.resources),
                    of_service=task.service_id == self._service.id
                    and is_current(self._service, task),
                )

    def _add(self, node_id: str, reserved: Resources, *, of_service: bool) -> None:
        self._of_service[node_id] += of_service
        if of_service and self._spread_keys and (node := self._view.nodes.get(node_id)):
            self._by_group.update(self._groups(node))
        self._total[node_id] += 1
        self._cpus[node_id] += reserved.nano_cpus
        self._memory[node_id] += reserved.memory_bytes


@lru_cache(maxsize=1024)
def reservation(resources: bytes | None) -> Resources:
    """Return what a task reserves on its node."""
    reserved = types_pb2.ResourceRequirements.FromString(resources or b"").reservations
    return Resources(nano_cpus=reserved.nano_cpus, memory_bytes=reserved.memory_bytes)


def _why_not(node: Node, service: Service) -> str:
    """Return why a node can run no task of a service, however few tasks it has; empty if it can."""
    if (
        node.status.state is not NodeState.READY
        or node.spec.availability is not NodeAvailability.ACTIVE
    ):
        return _NOT_AVAILABLE
    spec = service.spec.task
    if not satisfies(spec.placement, node):
        return _CONSTRAINTS
    if not has_platform(spec.placement, node):
        return _PLATFORM
    runtime = runtime_of(spec)
    if not can_run(node.description, runtime):
        return _NO_ENGINE if runtime == "container" else _NO_RUNTIME
    return ""
