"""Finds the firewall rules that drop tunnel packets, with a :class:`TraceTable`."""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

from agent.dataplane.drivers import nftrace
from agent.dataplane.drivers.trace_table import TraceTable
from agent.dataplane.names import ESP_TABLE, TUNNEL_TABLE
from agent.dataplane.plan.matches import any_vni
from agent.dataplane.plan.probe_packet import PROBE_VNI
from swarm.reports.packets import Hook
from swarm.util.ip import IPAddress

MAX_REJECTED: Final = 10
"""Maximum number of rejected senders in a trace."""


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


def rules(port: int, peers: Collection[IPAddress]) -> Iterator[str]:
    """Yield the rules that trace VXLAN and ESP from and to ``peers``, and anybody's path probes."""
    for hook, end in ((Hook.ARRIVED, "saddr"), (Hook.SENT, "daddr")):
        for peer in peers:
            family = "ip" if peer.version == 4 else "ip6"
            yield f"{hook} {family} {end} {peer} udp dport {port} meta nftrace set 1"
            yield f"{hook} {family} {end} {peer} meta l4proto 50 meta nftrace set 1"
    yield f"{Hook.ARRIVED} udp dport {port} {any_vni([PROBE_VNI])} meta nftrace set 1"


def read(table: TraceTable, peers: Collection[IPAddress]) -> Trace:
    """Return what a table with those rules has seen."""
    trace = Trace()
    for event in table.read():
        source, destination = event.packet.source, event.packet.destination
        if event.packet.protocol not in {socket.IPPROTO_UDP, socket.IPPROTO_ESP}:
            continue  # The doctor may be following its test packets at the same time.
        if source in peers:
            trace.seen.add(source)
        if not event.is_drop or event.table == ESP_TABLE:
            continue  # That table drops each packet after it has passed a copy on.
        if source in peers or destination in peers:
            peer = source if source in peers else destination
            trace.drops.setdefault(peer, set()).add(nftrace.describe(table.nft, event))
        elif event.table == TUNNEL_TABLE and len(trace.rejected) < MAX_REJECTED:
            trace.rejected.add(source)
    return trace
