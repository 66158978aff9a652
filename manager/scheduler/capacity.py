"""Tracks a node's unreserved CPUs, memory, generic resources and host ports.

This module does no I/O.

Source: SwarmKit ``manager/scheduler/nodeinfo.go`` and ``api/genericresource``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from manager.cluster.host_ports import HostPorts, host_ports
from swarm.model import (
    DiscreteGenericResource,
    GenericResource,
    Node,
    PortProtocol,
    Resources,
    Task,
)
from swarm.specs import assigned_resources_of, resources_of


class Capacity:
    """A node's remaining capacity after its tasks' reservations."""

    def __init__(self, node: Node, tasks: Iterable[Task]) -> None:
        total = Resources()
        if node.description and node.description.resources:
            total = node.description.resources
        self._cpus = total.nano_cpus
        self._memory = total.memory_bytes
        self._quantities: Counter[str] = Counter()
        self._named: dict[str, list[GenericResource]] = {}
        self.ports: set[tuple[PortProtocol, int]] = set()
        for resource in total.generic:
            if resource.named_resource_spec is not None:
                self._named.setdefault(resource.named_resource_spec.kind, []).append(resource)
            elif (quantity := resource.discrete_resource_spec) is not None:
                self._quantities[quantity.kind] += quantity.value
        for task in tasks:
            reserved = resources_of(task.spec).reservations
            self.take(reserved, assigned_resources_of(task), host_ports(task.endpoint))

    def select(self, wanted: Resources) -> tuple[GenericResource, ...] | None:
        """Pick the generic resources for a reservation, or return None if it does not fit."""
        if wanted.nano_cpus > max(self._cpus, 0) or wanted.memory_bytes > max(self._memory, 0):
            return None
        counts: Counter[str] = Counter()
        for request in wanted.generic:
            if request.discrete_resource_spec is None:
                return None
            counts[request.discrete_resource_spec.kind] += request.discrete_resource_spec.value
        selected: list[GenericResource] = []
        for kind, count in counts.items():
            if count <= 0:
                continue
            if len(self._named.get(kind, ())) >= count:
                selected += self._named[kind][:count]
            elif self._quantities[kind] >= count:
                quantity = DiscreteGenericResource(kind=kind, value=count)
                selected.append(GenericResource(discrete_resource_spec=quantity))
            else:
                return None
        return tuple(selected)

    def take(
        self, reserved: Resources, generic: Iterable[GenericResource], ports: HostPorts
    ) -> None:
        """Subtract a task's reservations and host ports from the remaining capacity."""
        self._cpus -= reserved.nano_cpus
        self._memory -= reserved.memory_bytes
        self.ports |= ports
        for resource in generic:
            if resource.named_resource_spec is not None:
                free = self._named.get(resource.named_resource_spec.kind, [])
                if resource in free:
                    free.remove(resource)
            elif (quantity := resource.discrete_resource_spec) is not None:
                self._quantities[quantity.kind] -= quantity.value
