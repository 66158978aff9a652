"""The interface that hides the differences between routed and bridged networks.

Every network has a router with VXLAN devices, ports, and a host route to each known endpoint
(:mod:`~agent.dataplane.plan.wanted`). Its *fabric* adds the objects that carry frames from one
container to another: :mod:`~agent.dataplane.plan.routed` or :mod:`~agent.dataplane.plan.bridged`.
See decision 0016 in ``docs/decisions``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import ClassVar

from agent.dataplane.model import LocalEndpoint, RemoteEndpoint
from agent.dataplane.plan.objects import KernelObject
from swarm.settings.network_options import Scope
from swarm.util.ip import IPAddress, IPNetwork


class Fabric(ABC):
    """Derives the kernel objects that are specific to one kind of network, without I/O.

    Attributes:
        learns: whether the VXLAN devices learn the nodes of unknown MAC addresses.
        needs_bridge_filter: whether the kernel must be able to track bridged connections.
        routes_everything: whether a container's only neighbour is the router. Its interface is then
            tuned for that.
        manages_interfaces: whether a container's changes to its interfaces are reverted.
        has_one_mtu: whether all nodes must use the same MTU, because nothing on the way fragments
            a large packet or reports it to its sender.
        port_sysctls: settings for each port. ``{}`` in a path stands for its name.
        scope: how far multicast and broadcast go.
    """

    learns: ClassVar[bool] = False
    needs_bridge_filter: ClassVar[bool] = False
    routes_everything: ClassVar[bool]
    manages_interfaces: ClassVar[bool]
    has_one_mtu: ClassVar[bool]
    port_sysctls: ClassVar[Mapping[str, str]] = {}
    scope: Scope

    @abstractmethod
    def check_capacity(self) -> None:
        """Raise ExhaustedError if there is no room for another local endpoint."""

    @abstractmethod
    def add(self, endpoint: LocalEndpoint) -> None: ...

    @abstractmethod
    def remove(self, endpoint: LocalEndpoint) -> None: ...

    @abstractmethod
    def receivers(self, version: int) -> int:
        """Return the number of local containers that receive multicast of an IP version."""

    @abstractmethod
    def needs(self, subject: object) -> bool:
        """Return whether the fabric's own objects use an IP address, MAC or interface name."""

    @abstractmethod
    def router_objects(self) -> Iterable[KernelObject]:
        """Return the objects that a complete plan needs in addition to those below."""

    @abstractmethod
    def endpoint_objects(self, endpoint: LocalEndpoint) -> Iterable[KernelObject]:
        """Return the objects that come and go with a local endpoint."""

    def shared_objects(self, endpoint: LocalEndpoint) -> Iterable[KernelObject]:  # noqa: ARG002
        """Return those router objects that change when a local endpoint comes or goes."""
        return ()

    @abstractmethod
    def container_routes(
        self, endpoint: LocalEndpoint
    ) -> Iterable[tuple[IPNetwork, IPAddress | None]]:
        """Return a container's routes to the network's subnets, as (target, next hop)."""

    def remote_objects(self, endpoint: RemoteEndpoint, device: str) -> Iterable[KernelObject]:  # noqa: ARG002
        """Return the objects for a remote endpoint that is behind a VXLAN device."""
        return ()

    @abstractmethod
    def node_objects(self, endpoints: Iterable[RemoteEndpoint]) -> Iterable[KernelObject]:
        """Return the objects for the tunnels to other nodes.

        ``endpoints`` has one endpoint for each node and combination of tunnel settings.
        """

    def service_objects(
        self,
        vips: Iterable[IPAddress],  # noqa: ARG002
        *,
        has_any: bool,  # noqa: ARG002
    ) -> Iterable[KernelObject]:
        """Return the objects for some virtual addresses. ``has_any`` is about the whole network."""
        return ()
