"""The nftables rules that distribute new connections among backends. This module does no I/O.

``inet overswarm-services`` in each network's router translates virtual addresses, and
``inet overswarm-ports`` in the ingress network's router translates published ports. In both:

1. The map ``vips`` leads a packet to a chain for the service's number of slots.
2. A chain ``turn4-3-...`` selects each of 3 slots in turn (:mod:`agent.balancer.turns`),
   ``hash4-3`` selects one by the client's address, and ``pick4-3`` at random. The packet mark
   carries the number of the slot to the next rule.
3. The map ``slots`` has the backend for each service and slot.

``inet overswarm-ports`` on the host has one target for each port: the routing mesh, or a container
in host mode. So it needs no packet mark, which on the host belongs to other programs.

The set ``known`` also has the services without backends, which refuse connections. The kernel fills
the set ``used`` with the backends that it has picked (:mod:`agent.balancer.usage`).

Source: nft(8). Priorities are numbers because older versions of nft reject names for output.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from agent.dataplane.names import DEVICE_GROUP, MESH_PEER, MESH_TABLE, SERVICES_TABLE, TUNNEL_ZONE
from agent.dataplane.plan.matches import IP
from agent.nft.table import Chain, Table, with_rules
from swarm.contract import MESH_DEVICE
from swarm.reports.mesh import MESH_ADDRESSES

CLEAR_MARK: Final = "meta mark set 0"
"""The nftables statement that clears the mark of packets that leave a router.

Otherwise the host's routing rules would apply to the mark when VXLAN sends the packet.
"""

USED_SETS: Final = {4: "used4", 6: "used6"}
"""The names of the sets of backend addresses that have had a connection, by IP version."""

_USED: Final = {name: f"ipv{version}_addr; flags dynamic" for version, name in USED_SETS.items()}
_PORT: Final = "meta l4proto . th dport"


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """Services with the same kind of lookup key, which share nftables sets, maps and chains.

    Attributes:
        ip: ``ip`` or ``ip6``.
        key: nft expression for the virtual address or port that a packet is sent to.
        key_type: the nftables type of ``key``.
        target_type: the nftables type of a backend's address.
    """

    ip: str
    key: str
    key_type: str
    target_type: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The static structure of a load-balancing table.

    ``groups`` is keyed by the suffix of their sets' names. ``balances`` is false if each service
    has only one target.
    """

    table: Table
    groups: Mapping[str, Group]
    balances: bool = True


def _sets(groups: Mapping[str, Group]) -> dict[str, str]:
    sets = {}
    for suffix, group in groups.items():
        sets[f"known{suffix}"] = group.key_type
        sets[f"vips{suffix}"] = f"{group.key_type} : verdict"
        sets[f"slots{suffix}"] = f"{group.key_type} . mark : {group.target_type}"
    return sets


def _balance(suffix: str, group: Group) -> tuple[str, str]:
    """Return the rules that choose a connection's slot, and send it to the backend in that slot."""
    return (
        f"{group.key} vmap @vips{suffix}",
        f"dnat {group.ip} to {group.key} . meta mark map @slots{suffix}",
    )


def _record_use(*, of_ports: bool) -> Chain:
    """Return the chain that records the backend of each new connection to a table's services.

    It precedes the chains that translate the source, because a packet skips the rest after that.
    """
    comparison = "==" if of_ports else "!="
    rules = []
    for version, ip in IP.items():
        is_ours = f"ct original {ip} daddr {comparison} {MESH_ADDRESSES[version]}"
        record = f"add @{USED_SETS[version]} {{ {ip} daddr }}"
        rules.append(f"ct status dnat meta nfproto ipv{version} {is_ours} {record}")
    return Chain("postrouting priority 99", tuple(rules), "nat")


def _virtual_addresses() -> Layout:
    groups = {}
    sets = {}
    rules = [f"postrouting {CLEAR_MARK}"]
    for version, ip, icmp, unreachable in (
        (4, "ip", "icmp", "host-unreachable"),
        (6, "ip6", "icmpv6", "addr-unreachable"),
    ):
        address = f"ipv{version}_addr"
        groups[f"{version}"] = Group(
            ip=ip, key=f"{ip} daddr", key_type=address, target_type=address
        )
        sets[f"self{version}"] = f"{address} . {address} : {address}"
        to_service = f"input {ip} daddr @known{version}"
        rules += [f"prerouting {rule}" for rule in _balance(f"{version}", groups[f"{version}"])]
        rules += [
            f"postrouting ct status dnat snat {ip} to {ip} saddr . {ip} daddr map @self{version}",
            # Only packets to services without backends get here.
            f"{to_service} meta l4proto tcp reject with tcp reset",
            f"{to_service} meta l4proto udp reject with {icmp} port-unreachable",
            f"{to_service} reject with {icmp} {unreachable}",
        ]
    chains = {
        "prerouting": Chain("prerouting priority -100", type="nat"),
        "postrouting": Chain("postrouting priority 100", type="nat"),
        "input": Chain("input priority 0"),
        "record": _record_use(of_ports=False),
    }
    table = Table(
        name=f"inet {SERVICES_TABLE}",
        owner="balancer",
        chains=with_rules(chains, rules),
        sets=sets | _sets(groups),
        logs=_USED,
    )
    return Layout(table=table, groups=groups)


def _port_group(version: int, *, by_address: bool) -> Group:
    ip = "ip" if version == 4 else "ip6"
    address = f"ipv{version}_addr"
    key = _PORT
    key_type = "inet_proto . inet_service"
    if by_address:
        key = f"{ip} daddr . {key}"
        key_type = f"{address} . {key_type}"
    return Group(ip=ip, key=key, key_type=key_type, target_type=f"{address} . inet_service")


def _mesh_ports() -> Layout:
    groups = {f"{version}at": _port_group(version, by_address=True) for version in (4, 6)}
    rules = [f'iifname != "{MESH_PEER}" accept']
    for suffix, group in groups.items():
        rules += _balance(suffix, group)
    table = Table(
        name=f"inet {MESH_TABLE}",
        owner="balancer",
        chains={
            # Ahead of the router's other NAT chains, which a translated packet then skips.
            "prerouting": Chain("prerouting priority -101", tuple(rules), "nat"),
            "record": _record_use(of_ports=True),
        },
        sets=_sets(groups),
        logs=_USED,
    )
    return Layout(table=table, groups=groups)


def _published_ports() -> Layout:
    groups = {}
    sets = {}
    rules = [
        # To a container, clients on loopback have the host's address.
        f"leave oifgroup {DEVICE_GROUP} ip saddr 127.0.0.0/8 masquerade",
        f"leave oifgroup {DEVICE_GROUP} ip6 saddr ::1 masquerade",
        "first ct state != new accept",
        f"first ct zone {TUNNEL_ZONE} accept",  # VXLAN has no replies: its state is always new.
        # The mesh is reached through published ports, not by sending packets to its address.
        "forward ct status dnat accept",
        f'forward oifname "{MESH_DEVICE}" drop',
        "no-backend iif lo accept",
    ]
    for version, ip, loopback in ((4, "ip", "127.0.0.0/8"), (6, "ip6", "::1")):
        # Ports that are published on one address of the host come first.
        for suffix, by_address in ((f"{version}at", True), (f"{version}", False)):
            group = groups[suffix] = _port_group(version, by_address=by_address)
            sets[f"known{suffix}"] = group.key_type
            sets[f"published{suffix}"] = f"{group.key_type} : {group.target_type}"
            known = f"meta nfproto ipv{version} {group.key} @known{suffix}"
            to_host = f"{known} fib daddr type local"  # the route lookup costs more, so it is last
            translate = f"dnat {ip} to {group.key} map @published{suffix}"
            external = f"{ip} daddr != {loopback}"
            rules += [
                f"first {to_host} jump user",
                # A neighbour can send packets to 127.0.0.1, and the kernel drops them only later.
                f"prerouting {to_host} {external} {translate}",
                f"output {to_host} {'' if by_address else external} {translate}",
                f"no-backend {known} goto no-backend-reject",
            ]
    reject = ("meta l4proto tcp reject with tcp reset", "reject with icmpx port-unreachable")
    chains = {
        "first": Chain("prerouting priority -101"),
        "prerouting": Chain("prerouting priority -100", type="nat"),
        "forward": Chain("forward priority 0"),
        "output": Chain("output priority -100", type="nat"),
        # Only the first packet of a connection passes a NAT chain.
        "no-backend": Chain("input priority 99", type="nat"),
        "no-backend-reject": Chain(rules=reject),
        "leave": Chain("postrouting priority 99", type="nat"),
    }
    table = Table(
        name=f"inet {MESH_TABLE}",
        owner="balancer",
        chains=with_rules(chains, rules),
        sets=sets,
        user_chain="user",
    )
    return Layout(table=table, groups=groups, balances=False)


VIRTUAL_ADDRESSES: Final = _virtual_addresses()
MESH_PORTS: Final = _mesh_ports()
PUBLISHED_PORTS: Final = _published_ports()
