"""The nftables tables of the data plane. Pure.

=================================  =====================  ======================================================
table                              namespace              purpose
=================================  =====================  ======================================================
``netdev``, ``ip6``, ``inet``      each router            forwarding, and protection against forged addresses
``overswarm``
``inet overswarm-replies``         container              the source address of UDP replies into the routing mesh
``inet overswarm``                 host                   outbound access of containers
``inet overswarm-forward``         host                   other packets, on a host that did not forward before
``inet``, ``netdev``               host                   drop packets of encrypted networks outside IPsec
``overswarm-ipsec``
=================================  =====================  ======================================================

The tables for multicast and broadcast are in :mod:`agent.dataplane.plan.multicast`, and that for
the data path port is in :mod:`agent.dataplane.plan.tunnel_rules`.

Address translation of services is in tables of its own (:mod:`agent.balancer`), because a NAT chain switches
connection tracking on, which costs a router without services 5 to 10 % of its throughput.

A packet spends about 50 ns on each rule, so rules are in chains that only the affected packets traverse.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from agent import nft
from agent.dataplane.names import (
    DEVICE_GROUP,
    FORWARD_TABLE,
    IPSEC_REQID,
    IPSEC_TABLE,
    MESH_DEVICE,
    PORT_PREFIX,
    REPLIES_TABLE,
    TABLE,
    VXLAN_PREFIX,
)
from agent.dataplane.plan.objects import PlannedTable, SetElement
from agent.nft.table import Chain, change_commands, delete_commands, replace_commands, set_command
from swarm.util.ip import IPAddress

_CLAMP: Final = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu"
"""Limit a TCP connection's segment size to what both sides of the router can carry."""

_VXLAN, _PORT = f'iifname "{VXLAN_PREFIX}*"', f'iifname "{PORT_PREFIX}*"'


def build_table(
    family: str,
    name: str,
    chains: Mapping[str, Chain],
    *,
    sets: Mapping[str, str] | None = None,
    devices: Iterable[str] = (),
) -> PlannedTable:
    """Return a table object; packets fill those of its sets that have a timeout.

    An empty chain is named after a digest of the others. Release 0.2.0 replaces a table that lacks it.
    """
    where, sets = f"{family} {name}", sets or {}
    lines = [set_command(where, *each) for each in sets.items()]
    for chain, (hook, rules, kind) in chains.items():
        lines.append(f"add chain {where} {chain}" + (hook and f" {{ type {kind} hook {hook}; }}"))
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


def router_tables(devices: Collection[str]) -> Iterator[PlannedTable]:
    """Yield the tables of a router with these VXLAN devices."""
    # The set "local4" or "local6" has the addresses on this node, which no packet from outside may claim as
    # its source. Docker addresses frames to the MAC of the endpoint, not to that of the VXLAN device, so the
    # kernel considers them another host's: those in the set "macs" are accepted.
    ingress = (
        "ether daddr @macs meta pkttype set host",
        "ip saddr @local4 goto local-source",
        "ip6 saddr @local6 goto local-source",
    )
    # All routers of a network have the gateway's address, from which one with a smaller MTU reports that.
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
        sets={"macs": "ether_addr", "local4": "ipv4_addr", "local6": "ipv6_addr"},
        devices=devices,
    )
    # Containers may only use their own addresses. For IPv4, rp_filter enforces this at a lower cost.
    spoofed = f"{_PORT} ip6 saddr != fe80::/10 fib saddr . iif oif missing drop"
    yield build_table("ip6", TABLE, {"guard": Chain("prerouting priority -300", (spoofed,))})
    # Nodes that disagree about where an endpoint is must not send its packets back and forth.
    # Rules about which connections the ingress network's router accepts belong into this chain, too.
    relayed = f'{_VXLAN} oifname "{VXLAN_PREFIX}*" drop'
    yield build_table("inet", TABLE, {"forward": Chain("forward priority 0", (relayed, _CLAMP))})


def local_address(ip: IPAddress) -> SetElement:
    """Return the set element for an address on this node."""
    return SetElement(family="netdev", table=TABLE, set=f"local{ip.version}", value=str(ip))


def accepted_mac(mac: str) -> SetElement:
    """Return the set element for the MAC address of a local endpoint."""
    return SetElement(family="netdev", table=TABLE, set="macs", value=mac)


# --- a container -----------------------------------------------------------------------------

UDP_CLIENTS: Final = 1 << 20
"""Clients of published UDP ports that a container remembers."""


def replies_table(interface: str, addresses: Iterable[IPAddress]) -> PlannedTable:
    """Return the table that gives UDP replies to clients of the routing mesh the right source address.

    A server that is bound to all addresses lets the kernel choose it, by the default route. So the table remembers
    who wrote to the ingress interface. The corrected address then selects the route back into the mesh.
    """
    sets, arriving, leaving = {}, [], []
    for address in sorted(addresses, key=lambda each: each.version):
        ip, clients = "ip" if address.version == 4 else "ip6", f"clients{address.version}"
        sets[clients] = (
            f"ipv{address.version}_addr . inet_service . inet_service; size {UDP_CLIENTS}; "
            "flags dynamic,timeout; timeout 2m"  # as long as connection tracking on the way
        )
        request, reply = (
            f"{ip} saddr . udp sport . udp dport",
            f"{ip} daddr . udp dport . udp sport",
        )
        arriving.append(f'iifname "{interface}" update @{clients} {{ {request} }}')
        leaving.append(
            f"{reply} @{clients} update @{clients} {{ {reply} }} {ip} saddr set {address}"  # noqa: S608  # not SQL
        )
    chains = {
        "input": Chain("input priority -300", tuple(arriving)),
        "output": Chain("output priority -300", tuple(leaving), "route"),
    }
    return build_table("inet", REPLIES_TABLE, chains, sets=sets)


# --- the host --------------------------------------------------------------------------------


@functools.cache
def outbound_table(port: int) -> PlannedTable:
    """Return the table for containers' outbound interfaces; ``port`` is that of VXLAN.

    Its rules match the interface group: names and addresses could also be those of the host's own interfaces.
    """
    from_container, to_container = f"iifgroup {DEVICE_GROUP}", f"oifgroup {DEVICE_GROUP}"
    forward = (
        f"{from_container} {_CLAMP}",
        f"{to_container} {_CLAMP}",
        # The tables of the routing mesh decide about its packets.
        f'iifname "{MESH_DEVICE}" accept',
        f'oifname "{MESH_DEVICE}" accept',
        f"{to_container} ct status dnat accept",  # to a published port
        f"{from_container} {to_container} drop",
        # Nor may they reach Docker's containers by their outbound addresses, past the policy of their networks.
        f'{from_container} oifname "docker_gwbridge" ct direction original ct status & dnat == 0 drop',
        f"{from_container} accept",
        f"{to_container} ct state established,related accept",
        f"{to_container} drop",
    )
    # Also towards a published port of another container, whose replies have to return through the host.
    masquerade = (f"{from_container} masquerade",)
    guard = (
        f"{from_container} fib saddr . iif oif missing drop",
        # These packets would leave with this node's address, which other nodes trust.
        f"{from_container} udp dport {port} drop",
    )
    chains = {
        "guard": Chain("prerouting priority -300", guard),
        "forward": Chain("forward priority 0", forward),
        "postrouting": Chain("postrouting priority 100", masquerade, "nat"),
    }
    return build_table("inet", TABLE, chains)


_CLOSED: Final = {4: "closed", 6: "closed6"}


def closed_table(versions: Collection[int]) -> PlannedTable:
    """Return the table of a host that did not forward these IP versions before.

    Its set "bridges" has the bridges that the host had then; see :mod:`agent.dataplane.host.host_forwarding`.
    """
    later = {way: f'meta {way}kind "bridge" {way}name != @bridges' for way in ("iif", "oif")}
    rules = [
        *(f'{way}name "{MESH_DEVICE}" accept' for way in ("iif", "oif")),
        *(f"{way}group {DEVICE_GROUP} accept" for way in ("iif", "oif")),
        f"{later['iif']} accept",
        f"{later['oif']} ct state established,related accept",
        f"{later['oif']} ct status dnat accept",
    ]
    return build_table(
        "inet",
        FORWARD_TABLE,
        {
            _CLOSED[version]: Chain(
                "forward priority 0",
                (f"meta nfproto != ipv{version} accept", *rules, "drop"),
            )
            for version in sorted(versions)
        },
        sets={"bridges": "ifname"},
    )


def earlier_bridge(name: str) -> SetElement:
    """Return the set element for a bridge that the host had before it forwarded packets."""
    return SetElement(family="inet", table=FORWARD_TABLE, set="bridges", value=name)


def closed_versions(chains: Collection[str]) -> frozenset[int]:
    """Return the IP versions that the host did not forward before, by the chains of a table."""
    return frozenset(version for version, name in _CLOSED.items() if name in chains)


# --- encrypted networks ----------------------------------------------------------------------


def ipsec_tables(
    port: int, underlay: tuple[int, str] | None, *, translated: bool = False, esp_port: int = 0
) -> Iterator[PlannedTable]:
    """Yield the tables that drop VXLAN packets of encrypted networks outside IPsec.

    The VNI is in the 24 bits at byte 12 after the start of the UDP header. There are two tables, so that
    losing one of them does not open the network.

    Args:
        port: of VXLAN.
        underlay: index and name of the device that the tunnels use; None if the kernel has no egress hook.
        translated: this node is behind IPv4 NAT, which cannot correct an encrypted UDP checksum. It is cleared:
            ESP has already authenticated the packet.
        esp_port: of the socket for ESP inside UDP, whose packets begin with 0x80.
    """
    vxlan, sets = f"udp dport {port} @th,68,1 1 @th,96,24 @vnis", {"vnis": "typeof @th,96,24"}
    accept = "udp checksum set 0 accept" if translated else "accept"
    received = (
        # The host's own IPsec may have put up to two layers around ours.
        *(f"{vxlan} ipsec in spnum {layer} reqid {IPSEC_REQID} {accept}" for layer in range(3)),
        f"{vxlan} counter drop",
    )
    # The host's own tunnel is no substitute: it may end at a gateway.
    sent = (f"{vxlan} ipsec out reqid {IPSEC_REQID} accept", f"{vxlan} counter drop")
    chains = {
        "input": Chain("input priority -300", received),
        # What another host forwards through this one would be encrypted after address translation.
        "forward": Chain("forward priority -300", (f"{vxlan} counter drop",)),
        # Packets that are about to be encrypted still look like UDP here.
        "output": Chain("postrouting priority 300", sent),
    }
    if esp_port:
        # After the host's firewall. In IPv4, nftables would update the checksum of 0, for "none".
        redirect = f"udp dport {port} @th,64,8 0x80 udp dport set {esp_port}"
        rule = f"{redirect} meta nfproto ipv4 udp checksum set 0"
        chains["esp-in-udp"] = Chain("input priority 500", (rule,))
    yield build_table("inet", IPSEC_TABLE, chains, sets=sets)
    egress = {}
    if underlay is not None:
        # At the device, encrypted packets are ESP. The chain's name tells the device, because some versions
        # do not list it, and the index, because the hook disappears with the device.
        index, device = underlay
        hook = f'egress device "{device}" priority 0'
        egress[f"egress-{index}-{device.encode().hex()}"] = Chain(hook, (f"{vxlan} counter drop",))
    yield build_table("netdev", IPSEC_TABLE, egress, sets=sets)


def encrypted_vni(vni: int) -> Iterator[SetElement]:
    """Yield the set elements that protect a VNI."""
    for family in ("inet", "netdev"):
        yield SetElement(family=family, table=IPSEC_TABLE, set="vnis", value=str(vni))


# --- commands --------------------------------------------------------------------------------


def command(item: PlannedTable | SetElement, *, put: bool, replaces: bool = False) -> str:
    """Return the nft commands that create or delete a table or an element; ``replaces``: its key exists."""
    if isinstance(item, PlannedTable):
        table = item.definition
        if put and item.previous is not None:
            return "\n".join(change_commands(item.previous, table, {}, {}))
        return "\n".join(replace_commands(table, {}) if put else delete_commands(table.name))
    value = f'"{item.value}"' if item.table == FORWARD_TABLE else item.value  # an interface name
    where = f"element {item.family} {item.table} {item.set}"
    add = f"add {where} {{ {value}{item.data and ' : '}{item.data} }}"
    delete = f"delete {where} {{ {value} }}"
    if not put:
        return f"{add}\n{delete}"
    return f"{delete}\n{add}" if replaces else add
