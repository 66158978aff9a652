"""Chooses the node for a service's new task, or explains why none is suitable.

This module does no I/O.

Source: SwarmKit ``manager/scheduler/filter.go``, including the wording of the explanations.
"""

from __future__ import annotations

import contextlib
import heapq
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, TypeAlias

from manager.cluster.devices import why_not_offered
from manager.cluster.host_ports import host_ports
from manager.cluster.images import image_of, why_unusable
from manager.cluster.nodes import can_run, engine_of
from manager.cluster.policy import why_unfit
from manager.cluster.service_spec import service_networks
from manager.cluster.tasks import is_current, runtime_of, status_time
from manager.cluster.writers import Holders
from manager.scheduler.capacity import Capacity
from manager.store import View
from swarm.contract import ENGINE_LOST_LABEL, ENGINE_PROBLEM_LABEL
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.model import (
    GenericResource,
    Network,
    Node,
    NodeAvailability,
    Resources,
    Service,
    Task,
    TaskSpec,
    TaskState,
)
from swarm.presence import meaning_of
from swarm.scheduler.constraints import has_platform, satisfies, spread_keys, value_of
from swarm.specs import container_of, placement_of, resources_of
from swarm.util.durations import SECOND

FAILURE_MEMORY: Final = 300 * SECOND
"""How long a failure or rejection counts against a node, in nanoseconds."""

MAX_FAILURES: Final = 5
"""Number of recent task failures after which a node becomes a service's last choice.

A single rejected task has the same effect.
"""

# Reasons why nodes are unsuitable. "{}" is replaced by the number of nodes.
_NOT_AVAILABLE: Final = "{} not available for new tasks"
_TOO_SMALL: Final = "insufficient resources on {}"
_NO_PLUGIN: Final = "missing plugin on {}"
_CONSTRAINTS: Final = "scheduling constraints not satisfied on {}"
_PLATFORM: Final = "unsupported platform on {}"
_NO_ENGINE: Final = "no container engine on {}: install Docker or Podman there"
_ENGINE_DOWN: Final = "the container engine is down on {}"
_NO_RUNTIME: Final = "unsupported kind of task on {}"
_PORT_IN_USE: Final = "host-mode port already in use on {}"
_UNSUPPORTED: Final = "unsupported setting on {}: it "
_UNUSABLE_IMAGE: Final = "unsupported image on {}: it "
_SECOND_WRITER: Final = "data in use on {}: "
_FULL: Final = "max replicas per node limit exceed"

_VOLUME_MOUNT: Final = 1

_Rank: TypeAlias = tuple[int, tuple[int, ...], int, int, str]
"""Sort key of a candidate node, where lower is better.

The items are the failure score, the service's tasks in each of the node's spread groups, the
service's tasks on the node, all tasks on the node, and the node ID.
"""
Choice: TypeAlias = tuple[str, tuple[GenericResource, ...]]
"""The ID of the chosen node, and the generic resources assigned to the task."""


def has_engine_outage(node: Node | None) -> bool:
    """Return whether a node reports that its container engine is not responding."""
    return node is not None and ENGINE_PROBLEM_LABEL in engine_of(node.description).labels


def is_engine_lost(node: Node) -> bool:
    """Return whether a node reports that its container engine has been down for a long time."""
    return ENGINE_LOST_LABEL in engine_of(node.description).labels


def has_lost_engine(node: Node, task: Task) -> bool:
    """Return whether a task needs a container engine that has been down for a long time."""
    return is_engine_lost(node) and runtime_of(task.spec) == "container"


class NodeChooser:
    """Chooses nodes for the tasks of a service.

    Suitable nodes are compared by these criteria, in order:

    1. The service has not been failing on the node.
    2. The node's spread group (``--placement-pref``) has the fewest tasks of the service.
    3. The node has the fewest tasks of the service.
    4. The node has the fewest tasks overall.

    Args:
        view: the state of the cluster.
        service: the service.
        now: nanoseconds since the epoch.
        refused: why tasks of the service could not be placed on some nodes, by node id.
        capacities: the room that is left on each node, if several choosers share it.
    """

    def __init__(
        self,
        view: View,
        service: Service,
        now: int,
        refused: Mapping[str, str],
        capacities: dict[str, Capacity] | None = None,
    ) -> None:
        spec = service.spec.task
        self._view = view
        self._service = service
        self._refused = refused
        self._limit = placement_of(spec).max_replicas
        self._wanted = resources_of(spec).reservations
        self._ports = host_ports(service.endpoint)
        self._takes_capacity = bool(self._ports) or self._wanted != Resources()
        self._plugins = _plugins(spec)
        self._image = image_of(spec)
        self._networks = _networks(view, service)
        self._holders = Holders(view, service)
        self._spread_keys = spread_keys(spec.placement)
        self._failures = _recent_failures(view, service, now)
        self._added: Counter[str] = Counter()
        """Number of tasks that this plan adds, minus the number that it stops, by node ID."""
        self._replaced: Counter[str] = Counter()
        """Number of tasks that keep running only until their replacements start, by node ID."""
        self._capacities = {} if capacities is None else capacities
        self._given: dict[str, list[tuple[GenericResource, ...]]] = {}
        """The generic resources of each task that this plan adds, by node ID."""
        self._by_group: Counter[tuple[str, ...]] = Counter()
        self._best: list[_Rank] | None = None
        """A heap of the nodes that may have room."""
        self._stale: set[str] = set()
        """Nodes whose rank is out of date, because a task was assigned to them since."""
        self._explanation = ""

    def discount(self, task: Task, *, stops: bool) -> None:
        """Exclude a task that is being stopped or replaced from its node's load.

        Call this before :meth:`choose`.
        """
        if stops:
            self._added[task.node_id] -= 1
        else:
            self._replaced[task.node_id] += 1

    def choose(self) -> Choice | None:
        """Reserve room for a task on the best node. Return None if no node is suitable."""
        if self._best is None:
            nodes = self._view.nodes.all()
            self._count_groups(nodes)
            self._best = sorted(self._rank(node) for node in nodes if not self._why_not(node))
        while self._best:
            best_rank = self._best[0]
            _, _, _, _, node_id = best_rank
            node = self._view.nodes.require(node_id)
            if self._is_full(node):
                heapq.heappop(self._best)
            elif node.id in self._stale or (self._spread_keys and self._rank(node) != best_rank):
                self._stale.discard(node.id)
                heapq.heapreplace(self._best, self._rank(node))
            else:
                return self._take(node, self._capacity(node))
        return None

    def choose_only(self, node: Node) -> Choice | None:
        """Reserve room for a task on ``node``. Return None if the node is not suitable."""
        return None if self._why_not(node) else self._take(node, self._capacity(node))

    def choose_in_place(
        self, node: Node, stopping: Collection[str], kept: Collection[str]
    ) -> Choice | None:
        """Reserve room for a task by taking over that of its predecessors on ``node``.

        Return None if the node is still not suitable.

        Args:
            node: the node of the predecessors.
            stopping: ids of tasks that end before the new one starts, so it can have what they
                reserve.
            kept: ids of tasks that have not been told to stop yet; they do not count against the
                limit per node.
        """
        others = (task for task in self._view.tasks.reserving(node.id) if task.id not in stopping)
        capacity = Capacity(node, others)
        for generic in self._given.get(node.id, ()):
            capacity.take(self._wanted, generic, self._ports)
        if self._why_not(node, capacity, spare=len(kept)):
            return None
        return self._take(node, capacity)

    def even_out(self, movable: Mapping[str, int], limit: int) -> list[tuple[str, str]]:
        """Return up to ``limit`` task moves that even out the spread, as (from, to) node IDs.

        ``movable`` is the number of tasks that may leave each node. Tasks on unavailable nodes stay
        where they are.
        """
        nodes = self._view.nodes.all()
        self._count_groups(nodes)
        sources = []
        targets = []
        for node in nodes:
            obstacle = self._why_not(node)
            if not obstacle and node.id not in self._failures:
                targets.append(node)
            if node.id in movable and obstacle != _NOT_AVAILABLE:
                sources.append(node)
        left = dict(movable)
        moves: list[tuple[str, str]] = []
        while sources and targets and len(moves) < limit:
            source = max(sources, key=self._total_load)
            self._add(source, -1)
            target = min(targets, key=self._rank)
            if self._service_load(target) < self._service_load(source):
                self._take(target, self._capacity(target))
                moves.append((source.id, target.id))
                left[source.id] -= 1
                if self._is_full(target):
                    targets.remove(target)
            else:
                self._add(source, 1)
                if not self._spread_keys:
                    break
                left[source.id] = 0  # Skip this node, but try other spread groups.
            if not left[source.id]:
                sources.remove(source)
        return moves

    def explain(self, only: Node | None = None) -> str:
        """Return why no node is suitable, or why a given one is not.

        The result is empty, or a space and the reasons in parentheses.
        """
        if only is not None:
            return _explanation([self._why_not(only)])
        if not self._explanation:
            self._explanation = _explanation([self._why_not(node) for node in self._view.nodes])
        return self._explanation

    def lacks_resources(self, only: Node | None = None) -> bool:
        """Return whether an available node, or the given one, has too few resources left."""
        nodes = self._view.nodes.all() if only is None else (only,)
        return any(self._why_not(node) == _TOO_SMALL for node in nodes)

    def _count_groups(self, nodes: Collection[Node]) -> None:
        """Count the service's existing tasks in each spread group."""
        if not self._spread_keys:
            return
        for node in nodes:
            for group in self._groups(node):
                self._by_group[group] += self._share(node.id)

    def _service_load(self, node: Node) -> tuple[tuple[int, ...], int]:
        _, in_groups, on_node, _, _ = self._rank(node)
        return in_groups, on_node

    def _total_load(self, node: Node) -> tuple[tuple[int, ...], int, int, str]:
        _, in_groups, on_node, total, node_id = self._rank(node)
        return in_groups, on_node, total, node_id

    def _add(self, node: Node, count: int) -> None:
        self._added[node.id] += count
        if self._spread_keys:
            self._by_group.update(dict.fromkeys(self._groups(node), count))

    def _take(self, node: Node, capacity: Capacity | None) -> Choice:
        self._add(node, 1)
        self._stale.add(node.id)
        generic: tuple[GenericResource, ...] = ()
        if capacity is not None:
            generic = capacity.select(self._wanted) or ()
        self._given.setdefault(node.id, []).append(generic)
        left = self._capacity(node)
        if left is not None:
            left.take(self._wanted, generic, self._ports)
        return node.id, generic

    def _count(self, node_id: str) -> int:
        return self._view.tasks.count_active(node_id, self._service.id) + self._added[node_id]

    def _share(self, node_id: str) -> int:
        return self._count(node_id) - self._replaced[node_id]

    def _rank(self, node: Node) -> _Rank:
        groups: tuple[int, ...] = ()
        if self._spread_keys:
            groups = tuple(self._by_group[group] for group in self._groups(node))
        total = self._view.tasks.count_active(node.id) + self._added[node.id]
        total -= self._replaced[node.id]
        return self._failures.get(node.id, 0), groups, self._share(node.id), total, node.id

    def _groups(self, node: Node) -> list[tuple[str, ...]]:
        """Return the nested spread groups that a node belongs to, outermost first."""
        values = [value_of(node, key) for key in self._spread_keys]
        return [tuple(values[: length + 1]) for length in range(len(values))]

    def _capacity(self, node: Node) -> Capacity | None:
        if self._takes_capacity and node.id not in self._capacities:
            self._capacities[node.id] = Capacity(node, self._view.tasks.reserving(node.id))
        return self._capacities.get(node.id)

    def _is_full(self, node: Node) -> bool:
        if self._limit and self._count(node.id) >= self._limit:
            return True
        capacity = self._capacity(node)
        return capacity is not None and (
            capacity.select(self._wanted) is None or bool(capacity.ports & self._ports)
        )

    def _why_not(self, node: Node, capacity: Capacity | None = None, spare: int = 0) -> str:
        """Return the reason why a node is unsuitable, or an empty string if it is suitable.

        The filters are checked in SwarmKit's order.
        """
        spec = self._service.spec.task
        if (
            not meaning_of(node).takes_orders
            or node.spec.availability is not NodeAvailability.ACTIVE
        ):
            return _NOT_AVAILABLE
        capacity = capacity or self._capacity(node)
        if capacity is not None and capacity.select(self._wanted) is None:
            return _TOO_SMALL
        if not all(_has_plugin(node, *plugin) for plugin in self._plugins):
            return _NO_PLUGIN
        if not satisfies(spec.placement, node):
            return _CONSTRAINTS
        if not has_platform(spec.placement, node):
            return _PLATFORM
        if not can_run(node.description, runtime_of(spec)):
            if runtime_of(spec) != "container":
                return _NO_RUNTIME
            return _ENGINE_DOWN if has_engine_outage(node) else _NO_ENGINE
        if reason := why_unusable(node.description, self._image):
            return _UNUSABLE_IMAGE + reason
        if reason := why_unfit(node.description, self._networks, self._service.spec):
            return _UNSUPPORTED + reason
        if reason := why_not_offered(node.description, self._service.spec.annotations.labels):
            return _UNSUPPORTED + reason
        if capacity is not None and capacity.ports & self._ports:
            return _PORT_IN_USE
        if self._limit and self._count(node.id) - spare >= self._limit:
            return _FULL
        if clashes := self._holders.clashes(node.id):
            return f"{_SECOND_WRITER}{clashes[0]}; {clashes[0].advice}"
        return self._refused.get(node.id, "")


def _explanation(reasons: list[str]) -> str:
    counts = Counter(reason for reason in reasons if reason)
    parts = []
    for reason, count in counts.most_common():
        nodes = "1 node" if count == 1 else f"{count} nodes"
        parts.append(reason.replace("{}", nodes))
    text = "; ".join(parts)
    return f" ({text})" if text else ""


def _recent_failures(view: View, service: Service, now: int) -> Counter[str]:
    """Return the failure scores of the nodes where the service's current spec keeps failing."""
    scores: Counter[str] = Counter()
    for task in view.tasks.failed(service.id):
        if now - status_time(task) < FAILURE_MEMORY and is_current(service, task):
            scores[task.node_id] += MAX_FAILURES if task.status.state is TaskState.REJECTED else 1
    return Counter({node: score for node, score in scores.items() if score >= MAX_FAILURES})


def _networks(view: View, service: Service) -> list[Network]:
    """Return a service's networks, skipping any that do not exist."""
    networks = []
    for config in service_networks(service.spec):
        with contextlib.suppress(NotFoundError, InvalidArgumentError):
            networks.append(
                view.networks.get(config.target) or view.networks.resolve(config.target)
            )
    return networks


def missing_plugins(node: Node, spec: TaskSpec) -> list[str]:
    """Return the names of the volume and log plugins that a task needs and a node lacks."""
    return sorted(name for kind, name in _plugins(spec) if not _has_plugin(node, kind, name))


def _plugins(spec: TaskSpec) -> list[tuple[str, str]]:
    """Return the type and name of the plugins that a task needs."""
    drivers = {
        mount.volume_options.driver_config.name
        for mount in container_of(spec).mounts
        if mount.type == _VOLUME_MOUNT
    }
    needed = [("Volume", name) for name in drivers - {"", "local"}]
    if spec.log_driver is not None and spec.log_driver.name not in {"", "none"}:
        needed.append(("Log", spec.log_driver.name))
    return needed


def _has_plugin(node: Node, kind: str, name: str) -> bool:
    """Return whether a node has a plugin. Assume so if it lists no plugins of that type."""
    names = {plugin.name for plugin in engine_of(node.description).plugins if plugin.type == kind}
    return not names or name in names or f"{name}:latest" in names
