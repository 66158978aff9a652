"""Uses the kernel's packet tracing to find the firewall rule that drops tunnel packets.

A temporary table marks the packets between this node and selected peers. The kernel then reports
every rule that matches them, including other programs' rules, but not those of iptables-legacy.

Source: ``nftrace`` in nft(8), and ``enum nft_trace_attributes`` in Linux's
``include/uapi/linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from agent.linux import subscription
from agent.linux.netlink import NETLINK_NETFILTER, attributes, split, to_text
from agent.nft.table import delete_commands
from swarm.errors import HostError
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPAddress

TABLE: Final = "inet overswarm-trace"

_DELETE: Final = "\n".join(delete_commands(TABLE))
_GROUP: Final = 9  # NFNLGRP_NFTRACE, linux/netfilter/nfnetlink.h
_TRACE: Final = 10 << 8 | 17  # NFNL_SUBSYS_NFTABLES, NFT_MSG_TRACE
_TABLE = 1
_CHAIN = 2
_HANDLE = 3
_TYPE = 4
_VERDICT = 5
_ID = 6
_HEADER = 8
_POLICY: Final = 16
_FAMILY: Final = 0  # An unused attribute number, under which an event keeps its address family.
_VERDICT_CODE: Final = 1  # NFTA_VERDICT_CODE
_BY_POLICY: Final = 1  # NFT_TRACETYPE_POLICY
_DROP: Final = 0
_FAMILIES: Final = {1: "inet", 2: "ip", 5: "netdev", 7: "bridge", 10: "ip6"}


@dataclass(slots=True)
class Trace:
    """The results of tracing tunnel packets through this host's firewall.

    Attributes:
        seen: the nodes from which packets have arrived at this host.
        drops: the rules that have dropped packets from or to a node, as text.
    """

    seen: set[IPAddress] = field(default_factory=set)
    drops: dict[IPAddress, set[str]] = field(default_factory=dict)


def listen() -> socket.socket:
    """Return a netlink socket that receives nftables trace events."""
    return subscription.subscribe(NETLINK_NETFILTER, [_GROUP])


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
    nft.run("\n".join(lines))


def stop(nft: Nftables) -> None:
    """Stop tracing, even if the trace was started by an agent that has since been killed."""
    nft.run(_DELETE)


def finish(nft: Nftables, sock: socket.socket, peers: Collection[IPAddress]) -> Trace:
    """Stop tracing, and return the results for the given peers."""
    stop(nft)
    return _evaluate(nft, _read(sock), peers)


def _read(sock: socket.socket) -> Iterator[dict[int, bytes]]:
    """Yield the netlink attributes of each pending trace event."""
    for data, _ in subscription.receive(sock):
        for kind, _, _, body in split(data or b""):
            if kind == _TRACE:
                yield {**attributes(body, 4), _FAMILY: body[:1]}


def _evaluate(
    nft: Nftables, events: Iterable[dict[int, bytes]], peers: Collection[IPAddress]
) -> Trace:
    trace = Trace()
    packets: dict[bytes, IPAddress] = {}
    for event in events:
        packet = event.get(_ID, b"")
        header = event.get(_HEADER)
        if header is not None:
            source, destination = _addresses(header)
            if source in peers:
                trace.seen.add(source)
                packets[packet] = source
            elif destination in peers:
                packets[packet] = destination
        if packet in packets and _dropped(event):
            trace.drops.setdefault(packets[packet], set()).add(_describe(nft, event))
    return trace


def _addresses(header: bytes) -> tuple[IPAddress, IPAddress]:
    """Return the source and destination addresses of an IP header."""
    version = header[0] >> 4
    if version == 4:
        return ipaddress.ip_address(header[12:16]), ipaddress.ip_address(header[16:20])
    return ipaddress.ip_address(header[8:24]), ipaddress.ip_address(header[24:40])


def _dropped(event: dict[int, bytes]) -> bool:
    if _POLICY in event:
        return int.from_bytes(event[_POLICY][:4], "big") == _DROP
    verdict = attributes(event.get(_VERDICT, b""))
    return _VERDICT_CODE in verdict and int.from_bytes(verdict[_VERDICT_CODE][:4], "big") == _DROP


def _describe(nft: Nftables, event: dict[int, bytes]) -> str:
    """Describe the rule or chain policy that caused a trace event."""
    family = _FAMILIES.get(int.from_bytes(event[_FAMILY]), "")
    table = to_text(event.get(_TABLE))
    chain = to_text(event.get(_CHAIN))
    place = f"chain {chain} of table {family} {table}"
    if int.from_bytes(event.get(_TYPE, b"")[:4], "big") == _BY_POLICY:
        return f"the policy of {place}"
    handle = int.from_bytes(event.get(_HANDLE, b""), "big")
    try:
        lines = nft.text(f"list chain {family} {table} {chain}").splitlines()
    except HostError:  # The chain is gone, or the library cannot list it.
        lines = []
    rule = next((line for line in lines if line.endswith(f"# handle {handle}")), "")
    text = rule.rpartition(" # handle")[0].strip() or f"number {handle}"
    return f"the rule '{text}' in {place}"
