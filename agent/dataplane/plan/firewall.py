"""Builds the data plane's nftables tables. This module does no I/O.

=====================  ===========  ==========================================================
table                  namespace    purpose
=====================  ===========  ==========================================================
``overswarm``          each router  forwarding, and protection against spoofed addresses
``overswarm``          host         outbound access of containers
``overswarm-forward``  host         blocks other traffic on a host that did not forward before
``overswarm-bridges``  host         closes Docker's bridges to containers' outbound IPv6
=====================  ===========  ==========================================================

The neighbouring modules ``multicast``, ``tunnel_rules``, ``ipsec_rules`` and ``mesh_task_rules``
build the tables for multicast, the data path port, ESP and tasks in the mesh.

Services are translated in separate tables (:mod:`agent.balancer`). A NAT chain enables connection
tracking, which would cost a router without services 5 to 10% of its throughput.

Each rule costs about 50 ns per packet, so rules go into chains that only affected packets traverse.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from agent import nft
from agent.dataplane.names import (
    BRIDGES_TABLE,
    DEVICE_GROUP,
    FORWARD_TABLE,
    PORT_PREFIX,
    TABLE,
    VXLAN_PREFIX,
)
from agent.dataplane.plan import ttl_rules
from agent.dataplane.plan.objects import PlannedTable, SetElement
from agent.nft.table import Chain, change_commands, delete_commands, replace_commands, set_command
from swarm.contract import MESH_DEVICE
from swarm.linux.nftables import Listing
from swarm.util.ip import IPAddress

_CLAMP: Final = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"
"""Limit a TCP connection's segment size to what both sides of the router can carry."""

_FROM_TUNNEL: Final = f'iifname "{VXLAN_PREFIX}*"'
_FROM_CONTAINER: Final = f'iifname "{PORT_PREFIX}*"'

_SETS: Final = {"macs": "ether_addr", "local4": "ipv4_addr", "local6": "ipv6_addr"}
"""The types of the sets that hold a router's local endpoints."""


def build_table(
    family: str,
    name: str,
    chains: Mapping[str, Chain],
    *,
    sets: Mapping[str, str] | None = None,
    devices: Iterable[str] = (),
) -> PlannedTable:
    """Return a planned nftables table. Sets with a timeout are filled by rules, not by the agent.

    An empty chain is named after a digest of the table, so that a table from another definition
    always counts as changed, even if only the type of a set differs.
    """
    where = f"{family} {name}"
    sets = sets or {}
    lines = [set_command(where, set_name, types) for set_name, types in sets.items()]
    for chain, (hook, rules, kind) in chains.items():
        declaration = f" {{ type {kind} hook {hook}; }}" if hook else ""
        lines.append(f"add chain {where} {chain}{declaration}")
        lines += [f"add rule {where} {chain} {rule}" for rule in rules]
    digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]
    definition = nft.Table(
        name=where,
        chains={**chains, f"layout-{digest}": Chain()},
        sets={key: types for key, types in sets.items() if "timeout" not in types},
        logs={key: types for key, types in sets.items() if "timeout" in types},
    )
    return PlannedTable(family=family, name=name, definition=definition, devices=frozenset(devices))


# --- a router --------------------------------------------------------------------------------


def router_tables(
    devices: Collection[str], keep_ttl: Collection[int] = ()
) -> Iterator[PlannedTable]:
    """Yield the tables of a router with these VXLAN devices.

    ``keep_ttl`` has the IP versions whose TTL or hop limit the router must not lower.
    """
    # "local4" and "local6" hold this node's addresses, which no remote packet may use as a source.
    # Docker addresses frames to the endpoint's MAC rather than the VXLAN device's. The kernel would
    # discard them as meant for another host, so those in "macs" are marked as local.
    ingress = (
        "ether daddr @macs meta pkttype set host",
        "ip saddr @local4 goto local-source",
        "ip6 saddr @local6 goto local-source",
    )
    # All routers share the gateway address, and a remote one sends MTU errors from it.
    local_source = (
        "icmp type destination-unreachable icmp code frag-needed accept",
        "icmpv6 type packet-too-big accept",
        "drop",
    )
    hooks = {
        name: Chain(f'ingress device "{name}" priority 0', ingress) for name in sorted(devices)
    }
    yield build_table(
        "netdev",
        TABLE,
        {"local-source": Chain("", local_source), **hooks},
        sets=_SETS,
        devices=devices,
    )
    # Containers may only use their own addresses. For IPv4, rp_filter is cheaper.
    spoofed = f"{_FROM_CONTAINER} ip6 saddr != fe80::/10 fib saddr . iif oif missing drop"
    yield build_table("ip6", TABLE, {"guard": Chain("prerouting priority -300", (spoofed,))})
    # Nodes that disagree about where an endpoint is must not send its packets back and forth.
    relayed = f'{_FROM_TUNNEL} oifname "{VXLAN_PREFIX}*" drop'
    forward = Chain("forward priority 0", (relayed, _CLAMP, *ttl_rules.forward_rules(keep_ttl)))
    yield build_table("inet", TABLE, {"forward": forward, **ttl_rules.chains(keep_ttl)})


def local_address(ip: IPAddress) -> SetElement:
    """Return the set element for an address on this node."""
    name = f"local{ip.version}"
    return SetElement(family="netdev", table=TABLE, set=name, value=str(ip), types=_SETS[name])


def accepted_mac(mac: str) -> SetElement:
    """Return the set element for the MAC address of a local endpoint."""
    return SetElement(family="netdev", table=TABLE, set="macs", value=mac, types=_SETS["macs"])


# --- the host --------------------------------------------------------------------------------


@functools.cache
def outbound_table(port: int) -> PlannedTable:
    """Return the table for containers' outbound traffic. ``port`` is the data path port.

    Rules match the interface group, because the host's own interfaces could have similar names and
    addresses.
    """
    from_container = f"iifgroup {DEVICE_GROUP}"
    to_docker = 'oifname "docker_gwbridge"'
    to_container = f"oifgroup {DEVICE_GROUP}"
    forward = (
        f"{from_container} {_CLAMP}",
        f"{to_container} {_CLAMP}",
        # The tables of the routing mesh decide about its packets.
        f'iifname "{MESH_DEVICE}" accept',
        f'oifname "{MESH_DEVICE}" accept',
        f"{to_container} ct status dnat accept",  # to a published port
        f"{from_container} {to_container} drop",
        # Reaching Docker's containers by their outbound addresses would bypass network policies.
        f"{from_container} {to_docker} ct direction original ct status & dnat == 0 drop",
        f"{from_container} accept",
        f"{to_container} ct state established,related accept",
        f"{to_container} drop",
    )
    # This includes traffic to another container's published port: replies must pass the host.
    masquerade = (f"{from_container} masquerade",)
    guard = (
        f"iifgroup != {DEVICE_GROUP} accept",
        "fib saddr . iif oif missing drop",
        # Ports on a loopback address are for the host's processes, whoever has published them.
        "ip daddr 127.0.0.0/8 drop",
        # These packets would leave with this node's address, which other nodes trust.
        f"udp dport {port} drop",
    )
    chains = {
        "guard": Chain("prerouting priority -300", guard),
        "forward": Chain("forward priority 0", forward),
        "postrouting": Chain("postrouting priority 100", masquerade, "nat"),
    }
    return build_table("inet", TABLE, chains)


def bridges_table() -> PlannedTable:
    """Return the table that refuses containers' IPv6 connections to Docker's bridges.

    The set "open" lists the host's other bridges, so a new one is closed until the agent has seen
    it. See :mod:`agent.dataplane.host.bridge_isolation`.
    """
    to_docker = f'iifgroup {DEVICE_GROUP} meta oifkind "bridge" oifname != @open'
    # An error lets clients fall back to IPv4 at once.
    refuse = f"{to_docker} ct status & dnat == 0 reject with icmpv6 type admin-prohibited"
    forward = Chain("forward priority 0", (refuse,))
    return build_table("ip6", BRIDGES_TABLE, {"forward": forward}, sets={"open": "ifname"})


def open_bridge(name: str) -> SetElement:
    """Return the set element for a bridge that is not Docker's."""
    return SetElement(family="ip6", table=BRIDGES_TABLE, set="open", value=name)


_CLOSED: Final = {4: "closed", 6: "closed6"}


def closed_table(versions: Collection[int], bridges: Iterable[str] = ()) -> PlannedTable:
    """Return the table that blocks unrelated forwarding on a host where we enabled forwarding.

    See :mod:`agent.dataplane.host.host_forwarding`.

    Args:
        versions: the IP versions that the host does not forward for others.
        bridges: the elements of the set "bridges", which count as the host's own interfaces.
    """
    from_guests = 'meta iifkind "bridge" iifname != @bridges'
    to_guests = 'meta oifkind "bridge" oifname != @bridges'
    rules = (
        f'iifname "{MESH_DEVICE}" accept',
        f'oifname "{MESH_DEVICE}" accept',
        f"iifgroup {DEVICE_GROUP} accept",
        f"oifgroup {DEVICE_GROUP} accept",
        f"{from_guests} accept",
        f"{to_guests} ct state established,related accept",
        f"{to_guests} ct status dnat accept",
        # With br_netfilter, frames that are only bridged pass this hook too.
        *(f'iifname "{name}" oifname "{name}" accept' for name in sorted(bridges)),
        "counter drop",
    )
    chains = {}
    for version in sorted(versions):
        other_version = f"meta nfproto != ipv{version} accept"
        chains[_CLOSED[version]] = Chain("forward priority 0", (other_version, *rules))
        # Compatibility with 0.13: without this chain, it ignores the sysctl after a downgrade.
        chains[f"sysctl-ipv{version}"] = Chain()
    return build_table("inet", FORWARD_TABLE, chains, sets={"bridges": "ifname"})


def own_bridge(name: str) -> SetElement:
    """Return the set element for a bridge that counts as one of the host's own interfaces."""
    return SetElement(family="inet", table=FORWARD_TABLE, set="bridges", value=name)


def closed_versions(chains: Collection[str]) -> frozenset[int]:
    """Return the IP versions that a :func:`closed_table` with these chains restricts."""
    return frozenset(version for version, name in _CLOSED.items() if name in chains)


def dropping_versions(listing: Listing) -> frozenset[int]:
    """Return the IP versions in which a listed :func:`closed_table` has dropped packets."""
    chains = set()
    for item in listing:
        match item.get("rule"):
            case {"chain": chain, "expr": [{"counter": {"packets": count}}, _]} if count:
                chains.add(chain)
    return closed_versions(chains)


# --- commands --------------------------------------------------------------------------------


def command(item: PlannedTable | SetElement, *, put: bool, replaces: bool = False) -> str:
    """Return the nft commands that create or delete a table or a set element.

    ``replaces`` means that an element with the same key already exists.
    """
    if isinstance(item, PlannedTable):
        table = item.definition
        if put and item.previous is not None:
            return "\n".join(change_commands(item.previous, table, {}, {}))
        return "\n".join(replace_commands(table, {}) if put else delete_commands(table.name))
    is_interface = item.table in {FORWARD_TABLE, BRIDGES_TABLE}
    value = f'"{item.value}"' if is_interface else item.value
    where = f"element {item.family} {item.table} {item.set}"
    entry = f"{value} : {item.data}" if item.data else value
    add = f"add {where} {{ {entry} }}"
    delete = f"delete {where} {{ {value} }}"
    if not put:
        return f"{add}\n{delete}"
    return f"{delete}\n{add}" if replaces else add
