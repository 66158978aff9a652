"""Outbound access: how containers reach the world outside the overlay.

An overlay has no default route. A container that needs one gets a second interface, ``gw0``: a veth pair to the
host, with an address that only this node knows, which the host translates to its own (masquerade). The
container has it in each IP version that it has in the overlay.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Mapping
from typing import Final

from agent.dataplane import firewall, names
from agent.dataplane.host_forwarding import ForwardingControl
from agent.dataplane.model import DataplaneSettings, LocalEndpoint
from agent.dataplane.objects import (
    OUTBOUND,
    Address,
    ContainerInterface,
    KernelObject,
    Key,
    Route,
    VethPort,
    container_link,
    keyed,
)
from agent.dataplane.runner import PlanRunner
from swarm.errors import ConflictError, ExhaustedError, SwarmError
from swarm.ip import IPAddress, IPNetwork

IFNAME: Final = "gw0"
"""Name of the interface in the container; endpoints never have it."""

_DEFAULT_ROUTE: Final[Mapping[int, IPNetwork]] = {
    4: ipaddress.ip_network("0.0.0.0/0"),
    6: ipaddress.ip_network("::/0"),
}
_GATEWAY: Final = 1
"""Number of the host's address in both address pools."""


class OutboundAccess:
    """The outbound interfaces of all containers on this node.

    Attributes:
        endpoints: those with an outbound interface, by id.
        mtu: of the interfaces, bytes.
    """

    def __init__(
        self, settings: DataplaneSettings, runner: PlanRunner, forwarding: ForwardingControl
    ) -> None:
        self._settings = settings
        self._runner = runner
        self._forwarding = forwarding
        self.endpoints: dict[str, LocalEndpoint] = {}
        self.mtu = 1500
        # Number of each interface's addresses in the pools. Those of interfaces in use survive a restart.
        self._numbers: dict[str, int] = {}

    def attach(self, endpoint: LocalEndpoint) -> None:
        """Give a container outbound access. A failure changes nothing."""
        if not self.endpoints:
            self.recall()
        before = self.objects()
        self.add(endpoint)
        try:
            self._forwarding.enable(_versions(endpoint))
            self._runner.change(OUTBOUND, before, self.objects())
        except SwarmError as error:
            self.forget(endpoint.id)
            if not self.endpoints:
                self._runner.undo(error, self._remove)
            raise

    def detach(self, endpoint_id: str) -> None:
        """Remove a container's outbound access, if it has any."""
        endpoint = self.endpoints.get(endpoint_id)
        if endpoint is None:
            return
        before, number = self.objects(), self._numbers[endpoint_id]
        self.forget(endpoint_id)
        try:
            if self.endpoints:
                self._runner.apply(OUTBOUND, self.objects(), before)
            else:
                self._remove()
        except SwarmError:
            self.endpoints[endpoint_id], self._numbers[endpoint_id] = endpoint, number
            raise

    def _remove(self) -> None:
        self._runner.kernel.remove_outbound_access()
        self._runner.operations += 1
        self._forwarding.disable()

    def addresses(self, endpoint_id: str) -> tuple[IPAddress, ...]:
        """Return the addresses of a container's outbound interface, IPv4 first; none without one."""
        endpoint = self.endpoints.get(endpoint_id)
        if endpoint is None:
            return ()
        return tuple(
            self._pool(version)[self._numbers[endpoint_id]] for version in _versions(endpoint)
        )

    def recall(self) -> None:
        """Forget all endpoints, and read from the kernel which addresses their interfaces have."""
        self.endpoints.clear()
        self._numbers.clear()
        observed = self._runner.kernel.observe(OUTBOUND, {})
        owners = {
            item.ifname: item.endpoint_id
            for item in observed.values()
            if isinstance(item, VethPort) and item.endpoint_id
        }
        for item in observed.values():
            if isinstance(item, Route) and item.ifname in owners:
                ip = item.target.network_address
                if ip in self._pool(ip.version):
                    first = self._pool(ip.version).network_address
                    self._numbers[owners[item.ifname]] = int(ip) - int(first)

    def add(self, endpoint: LocalEndpoint) -> None:
        """Note that a container needs outbound access, without changing the kernel.

        Raises:
            ConflictError: the container has it through another network.
            ExhaustedError: all addresses are in use.
        """
        others = [other for other in self.endpoints.values() if other.id != endpoint.id]
        if any(other.netns == endpoint.netns for other in others):
            raise ConflictError(
                f"container {endpoint.container} has outbound access through another network"
            )
        if endpoint.id not in self._numbers:
            used = set(self._numbers.values())
            last = self._settings.outbound_pool.num_addresses - 2  # before the broadcast address
            free = (number for number in range(_GATEWAY + 1, last + 1) if number not in used)
            number = next(free, None)
            if number is None:
                raise ExhaustedError(f"all addresses of {self._settings.outbound_pool} are in use")
            self._numbers[endpoint.id] = number
        self.endpoints[endpoint.id] = endpoint

    def forget(self, endpoint_id: str) -> None:
        """Forget an endpoint, without changing the kernel."""
        self.endpoints.pop(endpoint_id, None)
        self._numbers.pop(endpoint_id, None)

    def repair(self) -> tuple[int, list[str]]:
        """Bring the kernel into the wanted state; return the number of differences, and what failed."""
        for endpoint_id in self._numbers.keys() - self.endpoints.keys():
            del self._numbers[endpoint_id]
        wanted = self.objects()
        observed = self._runner.kernel.observe(OUTBOUND, wanted)
        if wanted:
            self._forwarding.enable(
                {each for one in self.endpoints.values() for each in _versions(one)}
            )
            return self._runner.repair(OUTBOUND, wanted, observed)
        if observed:
            self._remove()
        else:
            self._forwarding.remove_leftovers()
        return len(observed), []

    def _pool(self, version: int) -> IPNetwork:
        return self._settings.outbound_pool if version == 4 else self._settings.outbound_pool6

    # --- kernel objects ----------------------------------------------------------------------

    def objects(self) -> dict[Key, KernelObject]:
        """Return everything that the host must have; nothing while no container needs it."""
        if not self.endpoints:
            return {}
        found: list[KernelObject] = [firewall.outbound_table(self._settings)]
        for endpoint in self.endpoints.values():
            found += self._interface_objects(endpoint)
        return keyed(found)

    def _interface_objects(self, endpoint: LocalEndpoint) -> Iterator[KernelObject]:
        name = names.outbound_name(endpoint.id)
        addresses = self.addresses(endpoint.id)
        routes: set[tuple[IPNetwork, IPAddress]] = set()
        for ip in addresses:
            gateway = self._pool(ip.version)[_GATEWAY]
            next_hop = gateway if ip.version == 4 else names.ROUTER_LINK_LOCAL.ip
            routes.add((_DEFAULT_ROUTE[ip.version], next_hop))
            yield Address(ifname=name, address=ipaddress.ip_interface(gateway))
        interface = ContainerInterface(
            ifname=name,
            netns=endpoint.netns,
            name=IFNAME,
            mac=names.outbound_mac(endpoint.id),
            mtu=self.mtu,
            addresses=frozenset(
                ipaddress.ip_interface((ip, self._pool(ip.version).prefixlen)) for ip in addresses
            ),
            routes=frozenset(routes),
            ipv6=len(addresses) > 1,
            gateway_mac=names.router_mac("exit"),
        )
        sysctls = {
            "ipv4/conf/{}/rp_filter": "1",
            "ipv4/conf/{}/forwarding": "1",
            "ipv4/conf/{}/send_redirects": "0",
            "ipv6/conf/{}/disable_ipv6": str(int(not interface.ipv6)),
        }
        if interface.ipv6:
            sysctls["ipv6/conf/{}/accept_ra"] = "0"
        yield from container_link(interface, endpoint.id, sysctls)


def _versions(endpoint: LocalEndpoint) -> tuple[int, ...]:
    """Return the IP versions of an endpoint's outbound interface."""
    return (4, 6) if any(address.version == 6 for address in endpoint.addresses) else (4,)
