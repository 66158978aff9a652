"""Builds the routing mesh's nftables tables. This module does no I/O.

A client connects to a published port on any node. The host translates only the address, to that of
the mesh, so its firewall sees the published port. The router then sends the packets to a backend on
any node, with the client's own address. The replies have to return through the same node:

1. The backend's router recognizes this node by the source MAC, and stores its number in the
   connection's mark (``ct mark``).
2. Replies get this mark, and a route for marked packets leads them into the overlay
   (:mod:`agent.ports.mesh_links`).
3. Before they leave, their destination MAC is set to that of the node. That needs the egress hook
   of Linux 5.16. With an older kernel, each node has a route of its own instead.

A client may use one source port for connections through two nodes. These are kept apart by a
conntrack zone for each node.

A task on a Docker engine would send its replies elsewhere. Connections to it therefore have this
node's ingress address as their source. In the other direction, engines send connections to the
published port of our tasks, which is translated to the target port.

New connections reach only the published ports of tasks. None lead from the overlay to the host, so
nobody gets past its firewall. A port that is restricted to some addresses of the nodes is also
closed to other tasks on the ingress network.

The number of a node is the end of its IPv4 ingress address, with the position of its subnet if the
ingress network has several. Each subnet has a VXLAN device, and replies leave through that of the
node's subnet.

Source: libnetwork ``service_linux.go`` (for engines).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from agent.balancer.rules import CLEAR_MARK
from agent.dataplane.names import DEVICE_GROUP, MESH_MARK_TABLE, PORT_PREFIX
from agent.dataplane.plan.matches import SCTP_HEARTBEAT
from agent.nft.table import Chain, Elements, Table, with_rules
from agent.ports.claims import MeshService, MeshTask
from swarm.contract import MESH_DEVICE
from swarm.reports.mesh import HOST_ADDRESSES, MESH_ADDRESSES
from swarm.reports.overlaps import GATEWAY_BRIDGE
from swarm.util.ip import IPAddress, IPInterface, IPNetwork

TABLE: Final = f"inet {MESH_MARK_TABLE}"

NODE_MARK: Final = 0x10000
"""Flag bit in a packet mark, set when the remaining bits identify a node."""
SUBNET_MASK: Final = 0xFF000000
"""Mask for the bits of a node number that hold the index of the node's ingress subnet."""

LOOPBACK: Final = {4: ip_address("127.0.0.1"), 6: ip_address("::1")}
RELAY_TARGET: Final = ip_address("127.0.6.5")
"""Loopback address through which the IPv6 relay reaches address-restricted ports."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshNode:
    """Another Overswarm node in the routing mesh.

    Attributes:
        vtep: its tunnel address.
        address: its IPv4 address on the ingress network.
        number: see :func:`node_number`.
        mac: MAC of its VXLAN device in the subnet of its ingress address.
        macs: MACs of all its VXLAN devices on the ingress network.
    """

    vtep: IPAddress
    address: IPAddress
    number: int
    mac: str
    macs: tuple[str, ...]


def node_number(address: IPAddress, position: int) -> int:
    """Return the number that identifies a node in packet marks.

    It combines the index of the node's ingress subnet with the low 16 bits of its address there.
    """
    return position << 24 | int(address) & 0xFFFF


def router_table(
    subnets: Collection[IPNetwork], addresses: Collection[IPAddress], *, egress_hook: bool = True
) -> Table:
    """Return the ingress router's nftables table, given this node's ingress addresses."""
    sets = {"nodes": "ether_addr : mark", "zones": "typeof ether saddr : ct zone"}
    for version in (4, 6):
        address = f"ipv{version}_addr"
        sets[f"engines{version}"] = address
        sets[f"own{version}"] = f"{address} . {address}"
        sets[f"targets{version}"] = (
            f"{address} . inet_proto . inet_service : {address} . inet_service"
        )
        for name in ("open", "restricted"):
            sets[f"{name}{version}"] = f"{address} . inet_proto . inet_service"
    rules = ['in-mark ct mark != 0 ct direction reply iifname != "vx-*" meta mark set ct mark']
    # The router's own errors, such as those about a smaller MTU, return through the same node.
    rules.append(f"out-errors ct state related ct mark & {NODE_MARK:#x} != 0 meta mark set ct mark")
    rules.append(f"out-source {CLEAR_MARK}")
    for version in sorted({subnet.version for subnet in subnets}):
        ip = "ip" if version == 4 else "ip6"
        own = [f"{subnet}" for subnet in subnets if subnet.version == version]
        inside = _one_of(own if version == 4 else [*own, "fe80::/10"])
        from_client = f"{ip} saddr != {inside}"
        target = f"{ip} daddr . meta l4proto . th dport map @targets{version}"
        rules += [
            f'in-zone iifname "vx-*" {from_client} ct original zone set ether saddr map @zones',
            (
                f'in-target iifname "vx-*" {from_client} ct state new'
                " ct mark set ether saddr map @nodes"
            ),
            f'in-target iifname "vx-*" {ip} saddr {_one_of(own)} dnat {ip} to {target}',
        ]
        to_engine = f'oifname "vx-*" {from_client} {ip} daddr @engines{version}'
        for node_address in addresses:
            if node_address.version == version:
                rules.append(f"out-source {to_engine} snat {ip} to {node_address}")
        to_task = f'oifname "{PORT_PREFIX}*"'
        port = f"{ip} daddr . meta l4proto . th dport"
        from_own_address = f"{ip} daddr . {ip} saddr @own{version}"
        rules += [
            f"forward {to_task} {port} @open{version} accept",
            f"forward {to_task} {from_client} {port} @restricted{version} accept",
            f"forward {ip} daddr {MESH_ADDRESSES[version]} ct state new goto no-backend",
            # A task would drop packets from an address that it has on another network.
            f"out-source {from_own_address} snat {ip} to {HOST_ADDRESSES[version]}",
        ]
    rules = [
        "forward ct state established,related accept",
        *rules,
        'forward oifname "vx-*" accept',  # The backend's node filters these.
        "forward drop",
        "no-backend meta l4proto tcp reject with tcp reset",
        "no-backend reject with icmpx port-unreachable",
    ]
    chains = {
        "in-zone": Chain("prerouting priority -290"),
        "in-mark": Chain("prerouting priority -150"),
        # Only a connection's first packet passes a NAT chain.
        "in-target": Chain("prerouting priority -100", type="nat"),
        "forward": Chain("forward priority 10"),
        "no-backend": Chain(),
        "out-errors": Chain("output priority -150", type="route"),
        # Even when empty, this chain lets the kernel change a source port that two zones use.
        "out-source": Chain("postrouting priority 100", type="nat"),
    }
    if not egress_hook:
        chains["out-mark"] = Chain("postrouting priority 0", (CLEAR_MARK,))
    return Table(name=TABLE, owner="balancer", chains=with_rules(chains, rules), sets=sets)


def egress_table(devices: Collection[str]) -> Table:
    """Return the nftables table that sends replies back to the node that the client used.

    ``devices`` must be empty if the kernel has no egress hook.
    """
    rule = f"meta mark != 0 ether daddr set meta mark map @macs {CLEAR_MARK}"
    return Table(
        name=f"netdev {MESH_MARK_TABLE}",
        owner="balancer",
        chains={name: Chain(f'egress device "{name}" priority 0', (rule,)) for name in devices},
        sets={"macs": "mark : ether_addr"},
    )


def host_table(subnets: Collection[IPNetwork]) -> Table:
    """Return the host's nftables table, which masquerades clients that replies cannot reach."""
    rules = [f'oifname != "{MESH_DEVICE}" goto other-paths']
    for version in sorted({subnet.version for subnet in subnets}):
        ip, loopback = ("ip", "127.0.0.0/8") if version == 4 else ("ip6", "::1")
        inside = [f"{subnet}" for subnet in subnets if subnet.version == version]
        rules += [
            # The host's own processes must use a published address, too.
            f"{ip} daddr {MESH_ADDRESSES[version]} ct status & dnat == 0 drop",
            f"{ip} saddr {_one_of([loopback, *inside])} snat {ip} to {HOST_ADDRESSES[version]}",
        ]
    leave = Chain("postrouting priority 99", tuple(rules), "nat")
    # An SCTP server lists its outbound address too, which a client on this host then probes at the
    # published port. The container that has the address here would abort the association.
    is_probe = f"{SCTP_HEARTBEAT} ct status & dnat == 0"
    to_containers = (f"oifgroup {DEVICE_GROUP}", f'oifname "{GATEWAY_BRIDGE}"')
    other_paths = Chain(rules=tuple(f"{is_probe} {match} drop" for match in to_containers))
    return Table(name=TABLE, owner="balancer", chains={"leave": leave, "other-paths": other_paths})


def own_elements(addresses: Mapping[IPAddress, Iterable[IPInterface]]) -> Elements:
    """Return set elements that pair each local task's ingress address with its other addresses."""
    elements: dict[str, dict[str, str]] = {"own4": {}, "own6": {}}
    for task, interfaces in addresses.items():
        for own in interfaces:
            if own.version == 6 and own.ip.is_link_local:
                continue  # no client has it, and it comes and goes with its interface's state
            if own.version == task.version and own.ip != task and not own.ip.is_loopback:
                broadcast = [own.network.broadcast_address] if own.version == 4 else []
                for ip in (own.ip, *broadcast):
                    elements[f"own{task.version}"][f"{task} . {ip}"] = ""
    return elements


def _one_of(values: Sequence[str]) -> str:
    return values[0] if len(values) == 1 else f"{{ {', '.join(values)} }}"


def node_elements(nodes: Collection[MeshNode]) -> Elements:
    """Return the nftables map elements that give each other node a mark and a conntrack zone.

    A zone has 16 bits. Nodes of two subnets may share one, which only matters to a client that uses
    one source port for connections through both.
    """
    marks = {}
    zones = {}
    for node in nodes:
        for mac in node.macs:
            marks[mac] = f"{NODE_MARK | node.number}"
            zones[mac] = f"{node.number & 0xFFFF}"
    return {"nodes": marks, "zones": zones}


def egress_elements(nodes: Collection[MeshNode]) -> Elements:
    return {"macs": {f"{NODE_MARK | node.number}": node.mac for node in nodes}}


def engine_elements(tasks: Iterable[MeshTask]) -> Elements:
    """Return the nftables set elements for the tasks that run on Docker engines."""
    elements: dict[str, dict[str, str]] = {}
    for task in tasks:
        if task.is_on_engine:
            ip = task.endpoint.ip
            elements.setdefault(f"engines{ip.version}", {})[f"{ip}"] = ""
    return elements


def task_elements(service: MeshService) -> Elements:
    """Return the nftables set elements for a service's tasks on this node.

    Ports with an allowlist are closed to other tasks, which could otherwise bypass it.
    """
    elements: dict[str, dict[str, str]] = {}
    for task in service.tasks:
        if not task.endpoint.local:
            continue
        ip = str(task.endpoint.ip)
        version = task.endpoint.ip.version
        for port, config, prefixes in service.ports_of(task):
            key = f"{ip} . {port.protocol}"
            kind = "restricted" if prefixes or service.has_allowlist(port) else "open"
            elements.setdefault(f"{kind}{version}", {})[f"{key} . {config.target_port}"] = ""
            if not prefixes and port.number != config.target_port:
                targets = elements.setdefault(f"targets{version}", {})
                targets[f"{key} . {port.number}"] = f"{ip} . {config.target_port}"
    return elements


def merged(parts: Iterable[Elements]) -> Elements:
    elements: dict[str, dict[str, str]] = {}
    for part in parts:
        for name, items in part.items():
            elements.setdefault(name, {}).update(items)
    return elements
