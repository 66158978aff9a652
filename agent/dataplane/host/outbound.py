"""Gives containers outbound access to destinations outside their overlay networks.

An overlay has no default route. A container that needs one gets a second interface, ``gw0``. This
is a veth pair to the host with a node-local address, which the host masquerades. It has IPv6 if the
container's network or the data path does.

Each end has a route only to the other end, not to the whole pool. Only the addresses in use can
therefore shadow other hosts, and they come from a range to which the host has no route.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from agent.dataplane import names
from agent.dataplane.host.host_forwarding import ForwardingControl
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import DataplaneSettings, LocalEndpoint
from agent.dataplane.plan import firewall
from agent.dataplane.plan.objects import (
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
from agent.dataplane.watch.container_monitor import Port
from swarm.errors import ConflictError, ExhaustedError, SwarmError
from swarm.settings.routes import HostRoute
from swarm.util.ip import IPAddress, IPNetwork

IFNAME: Final = "gw0"
"""Default name of the outbound interface inside a container. No endpoint uses this name."""

YIELDING_METRIC: Final = 2048
"""Metric of a default route that gives way to Docker's, which has 0 in IPv4 and 1024 in IPv6."""

_DEFAULT_ROUTE: Final[Mapping[int, IPNetwork]] = {
    4: ipaddress.ip_network("0.0.0.0/0"),
    6: ipaddress.ip_network("::/0"),
}
_GATEWAY: Final = 1
"""Index of the host's address within the IPv4 and IPv6 outbound pools."""

POOLS: Final = (
    *(ipaddress.IPv4Network(f"172.{second}.192.0/18") for second in range(30, 15, -1)),
    *map(ipaddress.IPv4Network, ("192.168.192.0/18", "198.19.192.0/18", "169.254.64.0/18")),
)
"""Candidates for the default IPv4 outbound pool, in order of preference.

They avoid the start of a /16, where sites put routers and servers.
"""
POOL6: Final = ipaddress.IPv6Network("fd6f:7673:7761:726d::/64")

_PREFIX: Final = {4: 32, 6: 64}
"""Prefix length of a container's outbound addresses, by IP version.

IPv6 addresses never get a route to their prefix.
"""


class _AddressPair(NamedTuple):
    """The addresses of both ends of an outbound interface, in one IP version."""

    address: IPAddress
    gateway: IPAddress


class OutboundAccess:
    """The outbound interfaces of all containers on this node.

    ``unmanaged`` returns the namespaces of the containers that may replace their default route.

    Attributes:
        endpoints: the endpoints that have an outbound interface, by id.
        mtu: MTU of the interfaces in bytes.
        host_routes: the host's routes, which new addresses must not overlap.
    """

    def __init__(
        self,
        settings: DataplaneSettings,
        runner: PlanRunner,
        forwarding: ForwardingControl,
        unmanaged: Callable[[], Container[str]],
    ) -> None:
        self._unmanaged = unmanaged
        self._settings = settings
        self._runner = runner
        self._forwarding = forwarding
        self.endpoints: dict[str, LocalEndpoint] = {}
        self.mtu = 1500
        self.host_routes: tuple[HostRoute, ...] = ()
        # By endpoint and IP version. An interface keeps its addresses, across restarts and changes
        # of the pool.
        self._pairs: dict[str, dict[int, _AddressPair]] = {}
        self._owners: dict[object, str] = {}  # endpoint IDs, by interface name and by address
        self._by_netns: dict[str, str] = {}  # endpoint IDs

    def attach(self, endpoint: LocalEndpoint) -> None:
        """Give a container outbound access. A failure changes nothing."""
        if not self.endpoints:
            self.recall()
        before = self._shared_objects()
        self.add(endpoint)
        try:
            self._forwarding.enable(self._versions(endpoint))
            self._runner.change(OUTBOUND, before, self._objects_with(endpoint))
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
        before = self._objects_with(endpoint)
        pairs = self._pairs[endpoint_id]
        self.forget(endpoint_id)
        try:
            if self.endpoints:
                self._runner.apply(OUTBOUND, self._shared_objects(), before)
            else:
                self._remove()
        except SwarmError:
            self._register(endpoint, pairs)
            raise

    def _remove(self) -> None:
        self._runner.kernel.remove_outbound_access()
        self._runner.operations += 1
        self._forwarding.disable()

    def addresses(self, endpoint_id: str) -> tuple[IPAddress, ...]:
        """Return a container's outbound addresses, if it has any, with IPv4 first."""
        endpoint = self.endpoints.get(endpoint_id)
        if endpoint is None:
            return ()
        pairs = self._pairs[endpoint_id]
        return tuple(pairs[version].address for version in self._versions(endpoint))

    def needs(self, subjects: Iterable[object]) -> bool:
        """Return whether ``subjects`` contains an outbound interface's name or address."""
        return any(subject in self._owners for subject in subjects)

    def recall(self) -> None:
        """Forget all endpoints, and read from the kernel which addresses their interfaces have."""
        self.endpoints.clear()
        self._owners.clear()
        self._by_netns.clear()
        self._pairs.clear()
        self.host_routes = self._runner.kernel.routes()
        observed = self._runner.kernel.observe(OUTBOUND, {}).values()
        owners = {}
        gateways = {}
        for item in observed:
            if isinstance(item, VethPort) and item.endpoint_id:
                owners[item.ifname] = item.endpoint_id
            elif isinstance(item, Address):
                address = item.address
                if address.version == 4 or not address.is_link_local:
                    gateways[item.ifname, address.version] = address.ip
        for item in observed:
            if isinstance(item, Route) and item.kind == "unicast" and item.ifname in owners:
                ip = item.target.network_address
                gateway = (
                    gateways.get((item.ifname, ip.version)) or self._pool(ip.version)[_GATEWAY]
                )
                pairs = self._pairs.setdefault(owners[item.ifname], {})
                pairs[ip.version] = _AddressPair(ip, gateway)

    def add(self, endpoint: LocalEndpoint) -> None:
        """Allocate outbound addresses for a container, without changing the kernel.

        Raises:
            ConflictError: the container already has outbound access through another network.
            ExhaustedError: all addresses are in use.
        """
        if self._by_netns.get(endpoint.netns, endpoint.id) != endpoint.id:
            raise ConflictError(
                f"container {endpoint.container} has outbound access through another network"
            )
        pairs = dict(self._pairs.get(endpoint.id, {}))
        for version in self._versions(endpoint):
            if version not in pairs:
                pairs[version] = self._new_pair(version)
        self._register(endpoint, pairs)

    def _register(self, endpoint: LocalEndpoint, pairs: dict[int, _AddressPair]) -> None:
        self.forget(endpoint.id)
        self._pairs[endpoint.id] = pairs
        self.endpoints[endpoint.id] = endpoint
        self._by_netns[endpoint.netns] = endpoint.id
        self._owners.update(dict.fromkeys(self._subjects(endpoint.id), endpoint.id))

    def _subjects(self, endpoint_id: str) -> tuple[object, ...]:
        return names.outbound_name(endpoint_id), *self.addresses(endpoint_id)

    def _new_pair(self, version: int) -> _AddressPair:
        pool = self._pool(version)
        used: set[int] = set()
        for pairs in self._pairs.values():
            if pair := pairs.get(version):
                used.update((int(pair.address), int(pair.gateway)))
        for number in range(int(pool[_GATEWAY]) + 1, int(pool.broadcast_address)):
            if number not in used:
                return _AddressPair(pool[number - int(pool.network_address)], pool[_GATEWAY])
        raise ExhaustedError(
            f"all outbound addresses in {pool} are in use: "
            "start the daemon with a larger --outbound-pool"
        )

    def forget(self, endpoint_id: str) -> None:
        """Forget an endpoint, without changing the kernel."""
        if endpoint_id in self.endpoints:
            for subject in self._subjects(endpoint_id):
                self._owners.pop(subject, None)
            del self._by_netns[self.endpoints.pop(endpoint_id).netns]
        self._pairs.pop(endpoint_id, None)

    def repair(self, *, may_skip: bool = False) -> CheckResult:
        """Check and repair all outbound interfaces and their nftables table.

        With ``may_skip``, their ends in containers are only compared if they may have changed.
        """
        monitor = self._runner.kernel.monitor.containers
        return self._repair(monitor.skip_comparison if may_skip else None)

    def repair_host_ends(self) -> CheckResult:
        """Like :meth:`repair`, but enter the containers only if something is wrong on the host."""
        return self._repair(lambda _: True)

    def _repair(self, skips: Callable[[Port], bool] | None) -> CheckResult:
        for endpoint_id in self._pairs.keys() - self.endpoints.keys():
            del self._pairs[endpoint_id]
        has_moved = self._move_gateways()
        kernel = self._runner.kernel
        monitor = kernel.monitor.containers
        wanted = self.objects()
        compared = []
        for item in tuple(wanted.values()):
            if isinstance(item, ContainerInterface):
                if skips and not has_moved and skips((OUTBOUND, item.ifname)):
                    del wanted[item.key]
                else:
                    compared.append(item)
        observed = kernel.observe(OUTBOUND, wanted)
        if wanted:
            versions: set[int] = set()
            for endpoint in self.endpoints.values():
                versions.update(self._versions(endpoint))
            self._forwarding.enable(versions)
            result = self._runner.repair(OUTBOUND, wanted, observed)
            if not result.drift and not result.failures:
                for interface in compared:
                    monitor.trust(OUTBOUND, interface)
            elif skips:
                result += self.repair()  # The skipped ends may depend on what has changed.
            table = firewall.outbound_table(self._settings.port)
            if observed.get(table.key) != table:
                kernel.forget_untranslated(
                    {ip for endpoint_id in self.endpoints for ip in self.addresses(endpoint_id)}
                )
            return result
        if observed:
            self._remove()
        else:
            self._forwarding.remove_leftovers()
        return CheckResult(drift=len(observed))

    def repair_interfaces(self, ports: Iterable[str]) -> CheckResult:
        """Repair the container ends of the outbound links whose host ends are in ``ports``."""
        interfaces = []
        unmanaged = self._unmanaged()
        for port in ports:
            if endpoint_id := self._owners.get(port):
                objects = self._interface_objects(self.endpoints[endpoint_id], unmanaged)
                interfaces += [item for item in objects if isinstance(item, ContainerInterface)]
        wanted = keyed(interfaces)
        observed = self._runner.kernel.observe_containers(OUTBOUND, wanted)
        return self._runner.repair(OUTBOUND, wanted, observed)

    def _move_gateways(self) -> bool:
        """Replace gateway addresses that now shadow part of a route. Return whether any did."""
        gateway = self._pool(4)[_GATEWAY]
        former = {pairs[4].gateway for pairs in self._pairs.values() if 4 in pairs} - {gateway}
        hiding = {ip for ip in former if any(ip in route.target for route in self.host_routes)}
        for pairs in self._pairs.values():
            if 4 in pairs and pairs[4].gateway in hiding:
                pairs[4] = pairs[4]._replace(gateway=gateway)
        return bool(hiding)

    def _pool(self, version: int) -> IPNetwork:
        if version == 6:
            return self._settings.outbound_pool6 or POOL6
        if self._settings.outbound_pool is not None:
            return self._settings.outbound_pool
        for pool in POOLS:
            if not any(route.overlaps(pool) for route in self.host_routes):
                return pool
        return POOLS[-1]

    def _versions(self, endpoint: LocalEndpoint) -> tuple[int, ...]:
        """Return the IP versions of an endpoint's outbound interface."""
        ipv6 = any(ip.version == 6 for ip in (self._settings.vtep, *endpoint.addresses))
        return (4, 6) if ipv6 else (4,)

    def objects(self) -> dict[Key, KernelObject]:
        """Return the kernel objects for outbound access, or none if no container needs it."""
        return self._objects_with(*self.endpoints.values())

    def _shared_objects(self) -> dict[Key, KernelObject]:
        return keyed([firewall.outbound_table(self._settings.port)] if self.endpoints else [])

    def _objects_with(self, *endpoints: LocalEndpoint) -> dict[Key, KernelObject]:
        """Return the objects that all containers share, and those of some endpoints."""
        wanted = self._shared_objects()
        unmanaged = self._unmanaged()
        for endpoint in endpoints:
            wanted |= keyed(self._interface_objects(endpoint, unmanaged))
        return wanted

    def _interface_objects(
        self, endpoint: LocalEndpoint, unmanaged: Container[str]
    ) -> Iterator[KernelObject]:
        name = names.outbound_name(endpoint.id)
        addresses = self.addresses(endpoint.id)
        routes: set[tuple[IPNetwork, IPAddress]] = set()
        for ip in addresses:
            gateway = self._pairs[endpoint.id][ip.version].gateway
            next_hop = gateway if ip.version == 4 else names.ROUTER_LINK_LOCAL.ip
            routes.add((_DEFAULT_ROUTE[ip.version], next_hop))
            yield Address(ifname=name, address=ipaddress.ip_interface(gateway))
        interface = ContainerInterface(
            ifname=name,
            netns=endpoint.netns,
            name=endpoint.outbound_ifname or IFNAME,
            mac=names.outbound_mac(endpoint.id),
            mtu=self.mtu,
            addresses=frozenset(
                ipaddress.ip_interface((ip, _PREFIX[ip.version])) for ip in addresses
            ),
            routes=frozenset(routes),
            metric=YIELDING_METRIC if endpoint.yields_route else 0,
            ipv6=len(addresses) > 1,
            gateway_mac=names.outbound_host_mac(endpoint.id),
            # A restored default route would bypass the VPN of a task that has replaced it.
            is_managed=endpoint.netns not in unmanaged and not endpoint.may_route,
        )
        sysctls = {
            "ipv4/conf/{}/forwarding": "1",
            "ipv4/conf/{}/send_redirects": "0",
            "ipv6/conf/{}/disable_ipv6": str(int(not interface.ipv6)),
        }
        if interface.ipv6:
            sysctls["ipv6/conf/{}/accept_ra"] = "0"
        yield from container_link(interface, endpoint.id, sysctls)
