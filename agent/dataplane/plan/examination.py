"""Describes how the kernel objects on the path to an address differ from the desired state.

``swarm trace`` shows the results. This module does no I/O.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

from agent.dataplane import names
from agent.dataplane.model import RemoteEndpoint
from agent.dataplane.plan import multicast, objects
from agent.dataplane.plan.delivery import delivery_facts
from agent.dataplane.plan.objects import KernelObject, Operation, Put, ScopeState
from agent.dataplane.plan.planner import plan
from agent.dataplane.plan.wanted import WantedNetwork
from swarm.reports.facts import DifferenceFacts, KeyFacts, PathFacts
from swarm.util.ip import IPAddress

_FINGERPRINT: Final = 8
"""Length of a key's fingerprint, in hexadecimal digits."""


def router_facts(
    network: WantedNetwork, endpoint_id: str, ip: IPAddress, observed: ScopeState | None
) -> PathFacts:
    """Describe the path from a local endpoint to an address on its network, except for IPsec.

    Args:
        network: the endpoint's network.
        endpoint_id: the ID of the sending endpoint.
        ip: the destination address.
        observed: the state of the network's router; None if there is no router.
    """
    remote = None if ip in network.owners else network.remote.get(ip)
    port = names.port_name(endpoint_id)
    mac = "" if remote is None else remote.mac
    delivery = delivery_facts(network, endpoint_id, ip)
    is_group_address = delivery is not None and bool(delivery.scope)
    if observed is None:
        missing = f"the router of network {network.requested.name} is missing on this node"
        differences = [DifferenceFacts(kind="router", text=missing)]
    else:
        operations = []
        for operation in plan(network.objects(), observed):
            if _is_for_multicast(operation.object):
                is_relevant = is_group_address or _floods_to(operation.object, remote)
            else:
                is_relevant = _is_on_path(operation.object, port, ip, mac)
            if is_relevant:
                operations.append(operation)
        differences = list(explain(operations, observed))
    vtep = ""
    if remote is not None:
        vtep = str(remote.vtep)
    elif ip in network.owners:
        vtep = str(network.settings.vtep)
    return PathFacts(
        mtu=network.mtu,
        vtep=vtep,
        mac=mac,
        encrypted=network.requested.encrypted,
        differences=tuple(differences),
        delivery=delivery,
        bridged=network.requested.l2,
    )


def _is_for_multicast(item: KernelObject) -> bool:
    """Return whether a kernel object is used only for multicast and broadcast."""
    match item:
        case objects.PlannedTable(name=name) | objects.SetElement(table=name):
            return name == names.MULTICAST_TABLE
        case objects.Neighbour(ip=ip):
            return ip in multicast.ALL_NODES.values()
        case objects.Route(target=target):
            return target.network_address in multicast.ALL_NODES.values()
    return isinstance(item, objects.FloodEntry)


def _floods_to(item: KernelObject, remote: RemoteEndpoint | None) -> bool:
    """Return whether an object carries a bridge's ARP requests and unknown frames to a peer."""
    if remote is None or not isinstance(item, objects.FloodEntry):
        return False
    return (item.mac, item.vtep) == (names.DEFAULT_MAC, remote.vtep)


def _is_on_path(item: KernelObject, port: str, ip: IPAddress, mac: str) -> bool:
    if item.ifname is not None and item.ifname.startswith(names.PORT_PREFIX):
        return item.ifname == port
    match item:
        case objects.Neighbour():
            return item.ip == ip
        case objects.Route():
            return item.kind == "unreachable" or ip in item.target
        case objects.FdbEntry() | objects.BridgeEntry():
            return item.mac == mac
        case _:
            return True


def explain(operations: Iterable[Operation], observed: ScopeState) -> Iterator[DifferenceFacts]:
    """Yield a sentence about each object that a plan would change."""
    for operation in operations:
        item = operation.object
        old = observed.get(item.key)
        kind, name, value = _describe(item)
        if not isinstance(operation, Put):
            text = f"{name} should not exist"
        elif old is None:
            text = f"{name} is missing"
        elif isinstance(old, objects.ContainerInterface) and not old.is_complete:
            text = f"{name} is down, or a part of its configuration is missing"
        else:
            _, _, old_value = _describe(old)
            if old_value == value:
                text = f"{name} has changed"
            else:
                text = f"{name} is {old_value} instead of {value}"
        yield DifferenceFacts(kind=kind, text=text)


def explain_ipsec_namespace(
    operations: Iterable[Operation], observed: ScopeState
) -> Iterator[DifferenceFacts]:
    """Like :func:`explain`, for the objects of the IPsec namespace."""
    for difference in explain(operations, observed):
        yield DifferenceFacts(kind="encryption", text=f"in the IPsec namespace, {difference.text}")


def _describe(item: KernelObject) -> tuple[str, str, str]:
    """Return the kind, name and value under which a kernel object is shown to users."""
    match item:
        case objects.ProxyNeighbour():
            return "router", f"the entry that answers ARP and NDP for {item.ip}", item.mac
        case objects.Bridge():
            return "router", f"the bridge {item.ifname}", f"MTU {item.mtu}"
        case objects.Responder():
            return "router", f"the device {item.ifname}, which answers ARP,", f"MTU {item.mtu}"
        case objects.BridgePort():
            kind = "interface" if item.ifname.startswith(names.PORT_PREFIX) else "router"
            return kind, f"the bridge port {item.ifname}", ""
        case objects.BridgeEntry():
            return "router", f"the bridge's entry of {item.mac}", f"on {item.ifname}"
        case objects.Neighbour():
            return "neighbour", f"the neighbour entry of {item.ip}", item.mac
        case objects.FdbEntry():
            return "forwarding", f"the forwarding entry of {item.mac}", str(item.vtep)
        case objects.Route():
            return (
                "route",
                f"the route to {item.target}",
                f"via {item.via}" if item.via else item.kind,
            )
        case objects.FloodEntry():
            return "forwarding", f"the entry that copies packets to {item.vtep}", ""
        case objects.ContainerInterface():
            addresses = ", ".join(sorted(map(str, item.addresses)))
            value = f"{addresses} with MTU {item.mtu} and MAC {item.mac}"
            value += "".join(sorted(f", a route to {target}" for target, _ in item.option_routes))
            return "interface", f"the container's interface {item.name}", value
        case objects.VethPort():
            return "interface", f"the router's interface {item.ifname}", f"MTU {item.mtu}"
        case objects.IpsecPolicy():
            return "encryption", f"the IPsec policy for {item.remote or 'other nodes'}", ""
        case objects.SecurityAssociation():
            ends = f"{item.source} to {item.destination}"
            return "encryption", f"the IPsec association {item.spi:#010x} from {ends}", ""
        case objects.PlannedTable(name=names.ESP_TABLE):
            return "encryption", f"the nftables table {item.family} {item.name}", ""
        case objects.PlannedTable():
            return "router", f"the nftables table {item.family} {item.name}", ""
        case objects.SetElement():
            return "router", f"{item.value} in the nftables set {item.set}", ""
        case objects.Sysctl():
            return "router", f"the setting {item.path}", item.value
        case objects.VxlanDevice():
            return "router", f"the VXLAN device {item.ifname}", f"MTU {item.mtu}"
        case _:
            return "router", f"{type(item).__name__} {item.ifname}", ""


def key_facts(peer: IPAddress, wanted: ScopeState, observed: ScopeState) -> Iterator[KeyFacts]:
    """Yield fingerprints of the active outbound and all inbound associations with ``peer``."""
    encrypting = {
        item.spi
        for item in observed.values()
        if isinstance(item, objects.IpsecPolicy) and item.remote == peer
    }
    for key, item in observed.items():
        if not isinstance(item, objects.SecurityAssociation):
            continue
        is_superseded = item.outbound and item.spi not in encrypting
        if is_superseded or peer not in {item.source, item.destination}:
            continue
        material = item.key_material
        expected = wanted.get(key)
        if material is None and isinstance(expected, objects.SecurityAssociation):
            material = expected.key_material  # The kernel hides the actual key.
        digest = hashlib.sha256(material or b"").hexdigest()
        yield KeyFacts(spi=item.spi, outbound=item.outbound, fingerprint=digest[:_FINGERPRINT])
