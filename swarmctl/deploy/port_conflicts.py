"""Checks that clients will reach each port that a stack publishes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from ipaddress import ip_address
from itertools import product
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.api.docker.swarmkit.objects_pb2 import Service
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import PortConfig
from swarm.model import NodeState
from swarm.settings import addressing
from swarm.settings.allowlists import ANY, CLIENTS
from swarm.settings.kept_restrictions import set_by_commands
from swarm.settings.port_restrictions import key_for
from swarm.util.ip import IPAddress, IPNetwork
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.ports import port_key, protocol_of
from swarmctl.deploy.specs import is_global, labels_of, stack_of
from swarmctl.text import listed

_LOCALHOST: Final = frozenset({ip_address("127.0.0.1"), ip_address("::1")})


def check_ports(stack: Stack, cluster: ClusterState) -> None:
    """Report ports that something else has, and order the services that pass ports on."""
    owners: dict[str, str] = {}
    for name, deployed in cluster.services.items():
        owners.update(dict.fromkeys(_mesh_ports(deployed.spec), name))
    for service in stack.services.values():
        _replace_orphans(stack, cluster, service)
        for port in _mesh_ports(service.spec):
            owner = owners.get(port, service.name)
            if owner == service.name or _can_take_over(stack, service, owner, port):
                owners[port] = service.name
                continue
            advice = "choose another port, or remove it from that service first"
            if owner in stack.orphans(cluster):
                advice = "use --prune to replace that service"
            stack.report.refuse(
                f"service {service.key}: {owner} already publishes port {port}: {advice}"
            )
        _check_hosts(stack, cluster, service)
        _check_update_order(stack, cluster, service)


def check_closed_ports(stack: Stack, cluster: ClusterState) -> None:
    """Refuse to open a port that a command has closed by giving it to another service."""
    closed = {}
    for deployed in cluster.stack_services(stack.name).values():
        commanded = set_by_commands(labels_of(deployed.spec))
        for family, port in product((CLIENTS, addressing.PUBLISH), _fixed_ports(deployed.spec)):
            value = _restriction(commanded, family, port)
            if value not in {"", ANY}:
                closed[family, port] = value
    for (family, port), value in closed.items():
        for service in stack.services.values():
            current = cluster.services.get(service.name, Service()).spec
            is_new = port in _fixed_ports(service.spec).keys() - _fixed_ports(current).keys()
            if is_new and not _restriction(labels_of(service.spec), family, port):
                stack.report.refuse(
                    f"service {service.key}: it would open port {port}, which a command has"
                    f' restricted on another service: add {family}.{port}: "{value}" to'
                    " deploy.labels, or another value"
                )


def _restriction(labels: Mapping[str, str], family: str, port: str) -> str:
    """Return the value of a family's label for a port such as ``80/tcp``, or an empty string."""
    number, _, protocol = port.partition("/")
    return labels.get(key_for(labels, family, (int(number), protocol)), "")


def _check_update_order(stack: Stack, cluster: ClusterState, service: StackService) -> None:
    """Warn if a new task would wait for a port that the old one keeps until the new one runs."""
    spec = service.spec
    ports = _fixed_ports(spec).keys() - _mesh_ports(spec).keys()
    if not ports or spec.update.order != specs_pb2.UPDATE_ORDER_START_FIRST:
        return
    nodes = service.data_nodes or cluster.allowed_nodes(spec)
    if is_global(spec) or len(nodes) <= spec.replicated.replicas:
        stack.report.warn(
            f"service {service.key}: a start-first update cannot finish, because the old task keeps"
            f" port {listed(ports)} and no other node is free: use the order stop-first"
        )


def _fixed_ports(spec: ServiceSpec) -> dict[str, PortConfig]:
    return {port_key(port): port for port in spec.endpoint.ports if port.published_port}


def _mesh_ports(spec: ServiceSpec) -> dict[str, PortConfig]:
    ports = _fixed_ports(spec).items()
    return {key: port for key, port in ports if port.publish_mode == types_pb2.PUBLISH_MODE_INGRESS}


def _replace_orphans(stack: Stack, cluster: ClusterState, service: StackService) -> None:
    """Have ``--prune`` remove the services first that have a port that a service needs."""
    for name in stack.orphans(cluster) if stack.prunes else ():
        if _fixed_ports(cluster.services[name].spec).keys() & _fixed_ports(service.spec).keys():
            service.replaces.add(name)


def _can_take_over(stack: Stack, service: StackService, owner: str, port: str) -> bool:
    """Return whether a port's owner gives it up in time. If need be, make the service wait."""
    if owner in service.replaces:
        return True
    if owner not in stack.services or port in _mesh_ports(stack.services[owner].spec):
        return False
    order = {
        name: {*other.dependencies, *other.waits_for} for name, other in stack.services.items()
    }
    order[service.name].add(owner)
    try:
        TopologicalSorter(order).prepare()
    except CycleError:
        return False
    service.waits_for.add(owner)
    return True


def _check_hosts(stack: Stack, cluster: ClusterState, service: StackService) -> None:
    """Report the nodes on which a program or container has one of a service's ports.

    A new port that is taken on this node is an error, as under Compose. Any other conflict may be
    on a node that no client uses, and must not block every release.
    """
    report = stack.report.about(f"service {service.key}")
    published: dict[str, PortConfig] = {}
    for deployed in cluster.services.values():
        if stack_of(deployed.spec) == stack.name:
            published |= _fixed_ports(deployed.spec)
    ports = _mesh_ports(service.spec)
    for key, port in ports.items():
        if key in published and published[key].publish_mode == types_pb2.PUBLISH_MODE_HOST:
            continue  # The project's own task has it, and hands it over.
        users = list(_users(cluster, service.spec, port))
        taken = {node_id for node_id, is_whole in users if is_whole}
        if taken:
            text = (
                f"another program or container has port {key} on {cluster.hostnames(taken)}, so"
                " clients there do not reach the service: stop it, or publish another port or"
                " host address"
            )
            is_error = cluster.node_id in taken and key not in published
            (report.refuse if is_error else report.warn)(text)
        if partly := {node_id for node_id, _ in users} - taken:
            report.warn(
                f"another program has port {key} of localhost on {cluster.hostnames(partly)}, so"
                " clients that connect there do not reach the service: stop it, or publish another"
                " port"
            )
    unchecked = {
        key for key in cluster.unasked if cluster.nodes[key].status.state is NodeState.READY
    }
    if unchecked and (new := ports.keys() - published.keys()):
        report.warn(
            f"{cluster.hostnames(unchecked)} could not be asked whether port {listed(new)} is free:"
            " run 'swarm doctor' after the deployment"
        )


def _users(
    cluster: ClusterState, spec: ServiceSpec, port: PortConfig
) -> Iterator[tuple[str, bool]]:
    """Yield each node where something has a port, and whether it has more than localhost."""
    protocol = protocol_of(port)
    prefixes = addressing.parse_lenient(labels_of(spec)).prefixes_of(port.published_port, protocol)
    for node_id, inventory in cluster.inventories.items():
        for listener in inventory.listeners:
            if (listener.protocol, listener.port) != (protocol, port.published_port):
                continue
            address = _address(listener.address)
            if prefixes:
                if _overlaps(cluster, node_id, address, prefixes):
                    yield node_id, True
            elif address in _LOCALHOST:
                yield node_id, False
            elif not address.is_loopback:  # The mesh leaves others, such as 127.0.0.53, alone.
                yield node_id, True


def _overlaps(
    cluster: ClusterState, node_id: str, address: IPAddress, prefixes: Sequence[IPNetwork]
) -> bool:
    """Return whether a listener takes an address that a port is restricted to."""
    if not address.is_unspecified:
        return any(address in prefix for prefix in prefixes)
    own = map(_address, cluster.inventories[node_id].addresses)
    covered = [ip for ip in own if address.version == 6 or ip.version == 4]
    return any(ip in prefix for ip in covered for prefix in prefixes)


def _address(text: str) -> IPAddress:
    """Parse an address from a node's answer. An invalid one counts as all addresses."""
    try:
        address = ip_address(text)
    except ValueError:
        return ip_address("::")
    return getattr(address, "ipv4_mapped", None) or address
