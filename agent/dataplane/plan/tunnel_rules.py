"""The host's nftables table for packets to the data path port. This module does no I/O.

Other nodes trust this host's address, so only its kernel and root may send VXLAN packets from it.
The host's firewall and its own VXLAN tunnels share the port:

- Packets are tracked, because firewalls admit them by their state. A conntrack zone of their own
  keeps them from being mistaken for replies to a container's connection. Answers from servers on
  ports below 1024 stay outside it, because masquerading can give a DNS query the tunnels' port.
- Their addresses are never translated, so a forwarded packet cannot get this host's address.
- Senders are checked for this node's VNIs and for ESP in UDP. Other VNIs are left alone.
- After the host's firewall, a packet from a peer's second address gets its tunnel address, by
  which IPsec, bridged networks and probes know the peer.

VNIs are listed in rules rather than in a named set, because old versions of nft lack a type for
such a set.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from agent.dataplane.names import TUNNEL_TABLE, TUNNEL_ZONE
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import (
    FROM_SYSTEM_PORT,
    HAS_VNI,
    ICMP_ERRORS,
    IP,
    IS_ESP_IN_UDP,
    VNI,
    any_vni,
)
from agent.dataplane.plan.objects import PlannedTable, SetElement
from agent.nft.compare import listed_elements
from agent.nft.table import Chain
from swarm.linux.nftables import Listing
from swarm.util.ip import IPAddress

SECOND_ADDRESSES: Final = "second-addresses"
"""Name of the map from a peer's second address to its tunnel address."""


class ForeignTunnel(NamedTuple):
    """A VXLAN device of another program on our port; without ``remotes`` it may send anywhere."""

    vni: int
    remotes: frozenset[IPAddress] = frozenset()


def table(
    port: int,
    version: int,
    vnis: Collection[int],
    foreign: Iterable[ForeignTunnel] = (),
    *,
    has_second_addresses: bool = False,
) -> PlannedTable:
    """Return the table of a node whose tunnels use this UDP port, IP version and these VNIs."""
    ip = IP[version]
    tunnel = f"udp dport {port} meta nfproto ipv{version}"
    # After the raw table, where an administrator may have switched tracking off.
    set_zone = f"ct state != untracked ct zone set {TUNNEL_ZONE}"
    zone = f"{tunnel} {set_zone}"
    # Only to this host: a forwarded reply would get this host's address back from its connection.
    answer = f"{FROM_SYSTEM_PORT} {tunnel} fib daddr type local accept"
    # Outside its connection's zone an ICMP error counts as invalid, and firewalls drop it.
    error_zone = f"{ICMP_ERRORS[version].about_port(port)} {set_zone}"
    checked = []
    if vnis:
        checked.append(f"{HAS_VNI} udp dport {port} {any_vni(vnis)} goto members")
    checked.append(f"{IS_ESP_IN_UDP} {ip} saddr != @senders udp dport {port} drop")
    members = (f"{ip} saddr @senders accept", f"meta nfproto ipv{version} counter drop")
    # The packets of the host's tunnels belong to the user whose data they carry; ours have no
    # owner. The remotes matter because another node may have a network with the same VNI.
    exempt = []
    for vni, remotes in foreign:
        if vni not in vnis:
            to_remotes = f"{ip} daddr {_any_of(remotes)} " if remotes else ""
            exempt.append(f"{HAS_VNI} {VNI} {vni} {to_remotes}accept")
    exempt.sort()
    chains = {
        "input": Chain("prerouting priority -290", (answer, zone, error_zone)),
        # Fragments are reassembled and IPsec is removed before this hook.
        "senders": Chain("input priority -300", tuple(checked)),
        "members": Chain("", members),
        "output": Chain("output priority -290", (zone, f"meta skuid != 0 {tunnel} goto users")),
        "users": Chain("", (*exempt, "counter drop")),
        # The first translation of a connection is final, and these change nothing.
        "keep-destination": Chain(
            "prerouting priority -199", (f"{tunnel} dnat {ip} to {ip} daddr",), "nat"
        ),
        "keep-source": Chain(
            "postrouting priority -199", (f"{tunnel} snat {ip} to {ip} saddr",), "nat"
        ),
    }
    address = f"ipv{version}_addr"
    sets = {"senders": f"{address}; counter"}
    if has_second_addresses:
        sets[SECOND_ADDRESSES] = f"{address} : {address}"
        ours = [f"{IS_ESP_IN_UDP} udp dport {port}"]
        if vnis:
            ours.append(f"{HAS_VNI} udp dport {port} {any_vni(vnis)}")
        rewrite = f"{ip} saddr set {ip} saddr map @{SECOND_ADDRESSES}"
        rules = tuple(f"{match} {rewrite}" for match in ours)
        chains["tunnel-address"] = Chain("input priority 400", rules)
    return build_table("inet", TUNNEL_TABLE, chains, sets=sets)


def _any_of(values: Iterable[object]) -> str:
    return f"{{ {', '.join(sorted(map(str, values)))} }}"


def accepted_sender(ip: IPAddress) -> SetElement:
    """Return the set element for a node that may send VXLAN packets to this one."""
    return SetElement(family="inet", table=TUNNEL_TABLE, set="senders", value=str(ip))


def second_address(vtep: IPAddress, second: IPAddress) -> SetElement:
    """Return the map element that attributes the packets from ``second`` to a peer."""
    return SetElement(
        family="inet", table=TUNNEL_TABLE, set=SECOND_ADDRESSES, value=str(second), data=str(vtep)
    )


def received_bytes(tunnel_table: Listing | None) -> dict[str, int]:
    """Return the number of bytes received from each node, by address."""
    received = {}
    for item in tunnel_table or ():
        for entry in item.get("set", {}).get("elem", ()):
            if isinstance(entry, dict) and "counter" in entry.get("elem", {}):
                element = entry["elem"]
                received[element["val"]] = element["counter"]["bytes"]
    for second, vtep in listed_elements(tunnel_table or []).get(SECOND_ADDRESSES, {}).items():
        received[vtep] = received.get(vtep, 0) + received.pop(second, 0)
    return received
