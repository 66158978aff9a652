"""The nftables rules that distribute new connections among backends. Pure.

There are two tables: ``inet overswarm-services`` in each network's router translates virtual addresses, and
``inet overswarm-ports`` on the host translates published ports. Both work in the same way:

1. The map ``vips`` leads a packet to the chain for the service's number of slots.
2. The chain ``pick4-3`` selects one of 3 slots at random, and ``hash4-3`` by the client's address. The
   packet mark carries the number of the slot to the next rule.
3. The map ``slots`` has the backend for each service and slot.

The set ``known`` also has the services without backends, which refuse connections.

Source: nft(8). Priorities are numbers because older versions of nft reject names for output.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from agent.dataplane.names import DEVICE_GROUP, MESH_DEVICE, MESH_TABLE, SERVICES_TABLE
from agent.nft.table import Chain, Table, with_rules

MARK, MARK_MASK = 0x6F760000, 0xFFFF0000
"""Our packet marks on the host, where other programs use marks as well. The lower bits are for a slot."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """Services that are looked up in the same way, in sets, maps and chains with a common suffix.

    Attributes:
        ip: ``ip`` or ``ip6``.
        key: nft expression for the virtual address or port that a packet is sent to.
        key_type: its type.
        target_type: the type of backends.
    """

    ip: str
    key: str
    key_type: str
    target_type: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """A table without services, its groups by suffix, and the ``mark`` that is added to slots in packet marks."""

    table: Table
    groups: Mapping[str, Group]
    mark: int = 0


def _sets(groups: Mapping[str, Group]) -> dict[str, str]:
    sets = {}
    for suffix, group in groups.items():
        sets[f"known{suffix}"] = group.key_type
        sets[f"vips{suffix}"] = f"{group.key_type} : verdict"
        sets[f"slots{suffix}"] = f"{group.key_type} . mark : {group.target_type}"
    return sets


def _virtual_addresses() -> Layout:
    groups, sets = {}, {}
    rules: list[str] = []
    for version, ip, icmp, unreachable in (
        (4, "ip", "icmp", "host-unreachable"),
        (6, "ip6", "icmpv6", "addr-unreachable"),
    ):
        address = f"ipv{version}_addr"
        groups[f"{version}"] = Group(
            ip=ip, key=f"{ip} daddr", key_type=address, target_type=address
        )
        sets[f"self{version}"] = f"{address} . {address} : {address}"
        rules += [
            f"prerouting {ip} daddr vmap @vips{version}",
            f"postrouting ct status dnat snat {ip} to {ip} saddr . {ip} daddr map @self{version}",
            # Only packets to services without backends get here.
            f"input {ip} daddr @known{version} meta l4proto tcp reject with tcp reset",
            f"input {ip} daddr @known{version} meta l4proto udp reject with {icmp} port-unreachable",
            f"input {ip} daddr @known{version} reject with {icmp} {unreachable}",
        ]
    chains = {
        "prerouting": Chain("prerouting priority -100", type="nat"),
        "postrouting": Chain("postrouting priority 100", type="nat"),
        "input": Chain("input priority 0"),
    }
    table = Table(
        name=f"inet {SERVICES_TABLE}",
        owner="balancer",
        chains=with_rules(chains, rules),
        sets=sets | _sets(groups),
    )
    return Layout(table=table, groups=groups)


def _published_ports() -> Layout:
    groups = {}
    legs, port = DEVICE_GROUP, "meta l4proto . th dport"
    rules = [
        # Ports published on 127.0.0.1 are for the host's processes. The container sees the host's address,
        # and cannot reach what listens on the host's loopback addresses itself.
        f"guard iifgroup {legs} ip daddr 127.0.0.0/8 drop",
        f"leave oifgroup {legs} ip saddr 127.0.0.0/8 masquerade",
        f"leave oifgroup {legs} ip6 saddr ::1 masquerade",
        # Tasks are reached through published ports, not by other hosts that send packets to their addresses.
        f'forward ct state new oifname "{MESH_DEVICE}" ct status & dnat == 0 drop',
        # All of the host's traffic passes these chains, whose other rules look up routes and ports.
        *(f"{chain} ct state != new accept" for chain in ("first", "input")),
        *(
            f"{chain} meta mark & {MARK_MASK:#x} == {MARK:#x} meta mark set 0"
            for chain in ("clean", "clean-output")
        ),
    ]
    for version, ip, loopback in ((4, "ip", "127.0.0.0/8"), (6, "ip6", "::1")):
        address = f"ipv{version}_addr"
        # Ports that are published on one address of the host come first.
        for suffix, key, key_type, except_loopback in (
            (f"{version}at", f"{ip} daddr . {port}", f"{address} . inet_proto . inet_service", ""),
            (f"{version}", port, "inet_proto . inet_service", f"{ip} daddr != {loopback} "),
        ):
            groups[suffix] = Group(
                ip=ip, key=key, key_type=key_type, target_type=f"{address} . inet_service"
            )
            to_host = f"meta nfproto ipv{version} fib daddr type local"
            refused = f"meta nfproto ipv{version} iif != lo"
            rules += [
                f"first {to_host} {key} @known{suffix} jump user",
                # A neighbour can send packets to 127.0.0.1, which the kernel only drops after this.
                f"prerouting {to_host} {ip} daddr != {loopback} {key} vmap @vips{suffix}",
                f"output {to_host} {except_loopback}{key} vmap @vips{suffix}",
                f"input {refused} meta l4proto tcp {key} @known{suffix} reject with tcp reset",
                f"input {refused} {key} @known{suffix} reject with icmpx port-unreachable",
            ]
    chains = {
        "guard": Chain("prerouting priority -300"),
        "first": Chain("prerouting priority -101"),
        "prerouting": Chain("prerouting priority -100", type="nat"),
        "clean": Chain("prerouting priority -99"),
        "forward": Chain("forward priority 0"),
        "output": Chain("output priority -100", type="nat"),
        "clean-output": Chain("output priority -99"),
        "input": Chain("input priority 0"),
        "leave": Chain("postrouting priority 99", type="nat"),
    }
    table = Table(
        name=f"inet {MESH_TABLE}",
        owner="balancer",
        chains=with_rules(chains, rules),
        sets=_sets(groups),
        user_chain="user",
    )
    return Layout(table=table, groups=groups, mark=MARK)


VIRTUAL_ADDRESSES: Final = _virtual_addresses()
PUBLISHED_PORTS: Final = _published_ports()
