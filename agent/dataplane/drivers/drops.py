"""Finds the firewall rule that drops tunnel packets.

A temporary table has the kernel trace the packets between this node and selected peers, and the
path probes from any other address.
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from agent.dataplane.drivers import nftrace
from agent.dataplane.names import TUNNEL_TABLE, WATCH_TABLES
from agent.dataplane.plan.matches import any_vni
from agent.dataplane.plan.probe_packet import PROBE_VNI
from agent.nft.table import delete_commands
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPAddress

TABLE: Final = "inet overswarm-trace"

MAX_REJECTED: Final = 10
"""Maximum number of rejected senders in a trace."""

_DELETE: Final = "\n".join(delete_commands(TABLE))


@dataclass(slots=True)
class Trace:
    """The results of tracing tunnel packets through this host's firewall.

    Attributes:
        seen: the nodes from which packets have arrived at this host.
        drops: the rules that have dropped packets from or to a node, as text.
        rejected: the other addresses whose path probes this node has rejected as no member's.
    """

    seen: set[IPAddress] = field(default_factory=set)
    drops: dict[IPAddress, set[str]] = field(default_factory=dict)
    rejected: set[IPAddress] = field(default_factory=set)


def start(nft: Nftables, port: int, peers: Collection[IPAddress]) -> None:
    """Trace the VXLAN and ESP packets between this host and other nodes."""
    lines = [_DELETE, f"add table {TABLE}"]
    for hook, end in (("prerouting", "saddr"), ("output", "daddr")):
        lines.append(f"add chain {TABLE} {hook} {{ type filter hook {hook} priority -400; }}")
        for peer in peers:
            family = "ip" if peer.version == 4 else "ip6"
            rule = f"add rule {TABLE} {hook} {family} {end} {peer}"
            lines.append(f"{rule} udp dport {port} meta nftrace set 1")
            lines.append(f"{rule} meta l4proto 50 meta nftrace set 1")
    any_probe = f"udp dport {port} {any_vni([PROBE_VNI])}"
    lines.append(f"add rule {TABLE} prerouting {any_probe} meta nftrace set 1")
    nft.run("\n".join(lines))


def remove_leftovers(nft: Nftables) -> None:
    """Remove the host's tables for tracing, which an agent that was killed may have left."""
    tables = (TABLE, *(f"inet {name}" for name in WATCH_TABLES))
    nft.run("\n".join(command for table in tables for command in delete_commands(table)))


def finish(nft: Nftables, sock: socket.socket, peers: Collection[IPAddress]) -> Trace:
    """Stop tracing, and return the results for the given peers."""
    nft.run(_DELETE)
    trace = Trace()
    events, _ = nftrace.read(sock)
    for event in events:
        source, destination = event.packet.source, event.packet.destination
        if event.packet.protocol not in {socket.IPPROTO_UDP, socket.IPPROTO_ESP}:
            continue  # The doctor may be following its test packets at the same time.
        if source in peers:
            trace.seen.add(source)
        if not event.is_drop:
            continue
        if source in peers or destination in peers:
            peer = source if source in peers else destination
            trace.drops.setdefault(peer, set()).add(nftrace.describe(nft, event))
        elif event.table == TUNNEL_TABLE and len(trace.rejected) < MAX_REJECTED:
            trace.rejected.add(source)
    return trace
