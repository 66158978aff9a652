"""Allocates a service's endpoint: its virtual IPs and published ports.

Source: SwarmKit ``manager/allocator``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from manager.cluster.addresses import allocate_addresses
from manager.cluster.fixed_addresses import check_fixed_addresses, on_network
from manager.cluster.network_spec import is_local
from manager.cluster.service_addressing import addressing_of, restricted_host_ports
from manager.store import Transaction, View, parse_address
from swarm.contract import GOSSIP_PORT, MANAGER_PORT, VXLAN_PORT
from swarm.errors import ConflictError, ExhaustedError, InvalidArgumentError, PreconditionError
from swarm.model import (
    Endpoint,
    EndpointResolutionMode,
    EndpointSpec,
    Network,
    PortConfig,
    PortProtocol,
    PublishMode,
    Service,
    ServiceSpec,
    VirtualIP,
)
from swarm.util.port_ranges import consecutive

LOWEST_PORT: Final = 30000
HIGHEST_PORT: Final = 32767
"""Upper end of the range for automatically assigned published ports.

Each protocol uses the range independently.
"""

_Port: TypeAlias = tuple[PortProtocol, int]


def needs_ingress(spec: ServiceSpec) -> bool:
    """Return whether the tasks of a service are on the ingress network.

    They are if it publishes a port through the routing mesh. A host-mode port that is restricted to
    some addresses needs one of our networks too, so the ingress network takes the place of the
    engine's default network.
    """
    ports = spec.endpoint.ports if spec.endpoint else ()
    if any(port.publish_mode is PublishMode.INGRESS for port in ports):
        return True
    return not (spec.task.networks or spec.networks) and bool(restricted_host_ports(spec))


def allocate_endpoint(tx: Transaction, service: Service, networks: Sequence[Network]) -> Endpoint:
    """Allocate the endpoint for a service's spec; the transaction must store it in the service.

    A service keeps its virtual IPs on networks it stays on, and the ports it was assigned. On a
    dual-stack network it has two virtual IPs, IPv4 first.
    """
    spec = service.spec.endpoint or EndpointSpec()
    ports = _allocate_ports(tx, service, spec)
    check_fixed_addresses(tx, service, networks)
    _check_restricted_host_ports(tx, service.spec, networks)
    virtual_ips: list[VirtualIP] = []
    if spec.mode is EndpointResolutionMode.VIP:
        for network in (*_ingress(tx, service.spec), *networks):
            virtual_ips += _allocate_virtual_ips(tx, service, network)
    return Endpoint(spec=spec, ports=ports, virtual_ips=tuple(virtual_ips))


def _ingress(tx: Transaction, spec: ServiceSpec) -> tuple[Network, ...]:
    if not needs_ingress(spec):
        return ()
    network = tx.networks.ingress()
    if network is None:
        raise PreconditionError(
            "service needs ingress network, but no ingress network is present; create one with"
            " network create --ingress, or publish in host mode"
        )
    return (network,)


def _allocate_virtual_ips(
    tx: Transaction, service: Service, network: Network
) -> tuple[VirtualIP, ...]:
    if is_local(network.spec):
        return ()
    current = service.endpoint.virtual_ips if service.endpoint else ()
    kept = [vip.addr for vip in current if vip.network_id == network.id and vip.addr]
    fixed = on_network(tx, network, addressing_of(service.spec).virtual_ips)
    if not kept:
        kept += allocate_addresses(tx, network, [str(address) for address in fixed], own=fixed)
    by_version = {parse_address(text).version: text for text in kept}
    for address in fixed:  # the store checks again that no other object owns the address
        pool = next(pool for pool in tx.pools(network.id) if address in pool)
        by_version[address.version] = pool.text(int(address))
    return tuple(
        VirtualIP(network_id=network.id, addr=text) for _, text in sorted(by_version.items())
    )


def _check_restricted_host_ports(
    tx: Transaction, spec: ServiceSpec, networks: Sequence[Network]
) -> None:
    """Check that a service's networks support binding host-mode ports to specific addresses.

    The agent must publish such ports, because an engine would not track its host's addresses.
    """
    for port, prefixes in restricted_host_ports(spec):
        name = f"host-mode port {port.published_port or port.target_port}"
        external = [
            network for network in (*networks, *_ingress(tx, spec)) if not network.spec.internal
        ]
        if not external or any(is_local(network.spec) for network in networks):
            raise InvalidArgumentError(
                f"to publish {name} on some addresses only, attach the service to overlay networks"
                " only, of which one is not internal"
            )
        has_ipv6 = any(pool.subnet.version == 6 for pool in tx.pools(external[0].id))
        if not has_ipv6 and any(prefix.version == 6 for prefix in prefixes):
            raise InvalidArgumentError(
                f"to publish {name} on IPv6 addresses, the service's first network that is not"
                f" internal needs IPv6, and {external[0].spec.annotations.name} has none"
            )


def _allocate_ports(
    tx: Transaction, service: Service, spec: EndpointSpec
) -> tuple[PortConfig, ...]:
    """Return a service's ports, assigning a number to each ingress port that lacks one."""
    taken: set[_Port] = set()
    requested = _number_large_ranges(spec.ports)
    reserved = _ports_of_cluster(tx)
    for port in requested:
        if port.published_port:
            _check_port(tx, service, port, reserved)
            if port.publish_mode is PublishMode.INGRESS:
                taken.add((port.protocol, port.published_port))
    assigned = _assigned_ports(service)
    last = {protocol: tx.last_port(protocol.name.lower()) for protocol in PortProtocol}
    ports = []
    for port in requested:
        if port.publish_mode is PublishMode.HOST or port.published_port:
            ports.append(port)
            continue
        kept = (
            previous
            for previous in assigned.get(port, ())
            if (port.protocol, previous) not in taken
        )
        number = next(kept, 0)
        if not number:
            number = _next_port(tx, port.protocol, last[port.protocol], taken)
            last[port.protocol] = number
        taken.add((port.protocol, number))
        ports.append(replace(port, published_port=number))
    return tuple(ports)


def _number_large_ranges(ports: tuple[PortConfig, ...]) -> list[PortConfig]:
    """Publish each range that exceeds the pool of automatic ports under its target numbers."""
    positions: dict[PortProtocol, dict[int, int]] = {}
    chosen = {(port.protocol, port.published_port) for port in ports}
    for position, port in enumerate(ports):
        if port.publish_mode is PublishMode.INGRESS and not port.published_port:
            positions.setdefault(port.protocol, {})[port.target_port] = position
    numbered = list(ports)
    for protocol, by_target in positions.items():
        for run in consecutive(by_target):
            if len(run) <= HIGHEST_PORT - LOWEST_PORT + 1:
                continue
            for number in run:
                if (protocol, number) in chosen:
                    raise InvalidArgumentError("EndpointSpec: duplicate published ports provided")
                position = by_target[number]
                numbered[position] = replace(ports[position], published_port=number)
    return numbered


def _assigned_ports(service: Service) -> dict[PortConfig, list[int]]:
    """Map each port in a service's spec to the numbers that were automatically assigned to it."""
    endpoint = service.endpoint
    if endpoint is None or endpoint.spec is None:
        return {}
    assigned: dict[PortConfig, list[int]] = {}
    for requested, port in zip(endpoint.spec.ports, endpoint.ports, strict=False):
        if requested.publish_mode is PublishMode.INGRESS and not requested.published_port:
            assigned.setdefault(requested, []).append(port.published_port)
    return assigned


def _check_port(view: View, service: Service, port: PortConfig, reserved: set[_Port]) -> None:
    """Check that a published port is not used by the cluster itself or by another service.

    Several services may publish the same port in host mode.
    """
    if (port.protocol, port.published_port) in reserved:
        raise ConflictError(
            f"port '{port.published_port}' ({port.protocol.name.lower()}) is used by the cluster"
            " itself; publish another port"
        )
    holder = view.holder(("port", port.protocol.name.lower(), port.published_port))
    if holder is not None and holder != service.id:
        raise _port_in_use(port, view.services.require(holder), "an ingress")
    if port.publish_mode is PublishMode.INGRESS:
        for other in view.services.by_host_port(port.protocol, port.published_port):
            if other.id != service.id:
                raise _port_in_use(port, other, "a host-published")


def _ports_of_cluster(view: View) -> set[_Port]:
    """Return the ports that nodes use to reach each other. Publishing one would cut them off."""
    vxlan = next((cluster.vxlan_udp_port for cluster in view.clusters.all()), 0) or VXLAN_PORT
    return {
        (PortProtocol.TCP, MANAGER_PORT),
        (PortProtocol.TCP, GOSSIP_PORT),
        (PortProtocol.UDP, GOSSIP_PORT),
        (PortProtocol.UDP, vxlan),
    }


def _port_in_use(port: PortConfig, other: Service, how: str) -> ConflictError:
    return ConflictError(
        f"port '{port.published_port}' ({port.protocol.name.lower()}) is already in use by service"
        f" '{other.spec.annotations.name}' ({other.id}) as {how} port; publish another port, or"
        " remove it from that service"
    )


def _next_port(view: View, protocol: PortProtocol, last: int, taken: set[_Port]) -> int:
    name = protocol.name.lower()
    size = HIGHEST_PORT - LOWEST_PORT + 1
    start = last + 1 - LOWEST_PORT if LOWEST_PORT <= last <= HIGHEST_PORT else 0
    for step in range(size):
        port = LOWEST_PORT + (start + step) % size
        if (
            (protocol, port) not in taken
            and view.holder(("port", name, port)) is None
            and not view.services.by_host_port(protocol, port)
        ):
            return port
    raise ExhaustedError(
        f"no {name} port in {LOWEST_PORT}-{HIGHEST_PORT} is free; choose a port outside that range,"
        " or remove services that publish ports"
    )
