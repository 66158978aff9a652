"""Reads the kernel's reports on the packets that nftables traces.

The kernel reports every rule that matches such a packet, and the policy of every base chain that it
passes. That includes other programs' rules, but not those of iptables-legacy.

Source: ``nftrace`` in nft(8), and ``enum nft_trace_attributes`` in Linux's
``include/uapi/linux/netfilter/nf_tables.h``.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from dataclasses import dataclass
from typing import Final

from agent.linux import subscription
from agent.linux.netlink import NETLINK_NETFILTER, attributes, split, to_text
from swarm.errors import HostError
from swarm.linux.nftables import Nftables
from swarm.util.ip import IPAddress

_GROUP: Final = 9  # NFNLGRP_NFTRACE, linux/netfilter/nfnetlink.h
_TRACE: Final = 10 << 8 | 17  # NFNL_SUBSYS_NFTABLES, NFT_MSG_TRACE
_TABLE = 1
_CHAIN = 2
_HANDLE = 3
_TYPE = 4
_VERDICT = 5
_ID = 6
_NETWORK_HEADER = 8
_TRANSPORT_HEADER = 9
_IIF = 10
_OIF = 12
_MARK = 14
_POLICY = 16
_VERDICT_CODE: Final = 1  # NFTA_VERDICT_CODE
_BY_POLICY: Final = 1  # NFT_TRACETYPE_POLICY
_DROP: Final = 0
_FAMILIES: Final = {1: "inet", 2: "ip", 5: "netdev", 7: "bridge", 10: "ip6"}
_COUNTS: Final = re.compile(r" packets \d+ bytes \d+")


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedPacket:
    """A packet as it enters a base chain.

    Attributes:
        protocol: the IP protocol number.
        transport: the first 20 bytes after the IP header.
        arrival, departure: the indexes of its interfaces, or 0.
    """

    source: IPAddress
    destination: IPAddress
    protocol: int
    transport: bytes
    arrival: int
    departure: int
    mark: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """A rule or a chain's policy that has applied to a packet. A policy has the handle None."""

    packet: TracedPacket
    family: str
    table: str
    chain: str
    handle: int | None
    is_drop: bool


def listen() -> socket.socket:
    """Return a netlink socket that receives the trace events of the current namespace."""
    return subscription.subscribe(NETLINK_NETFILTER, [_GROUP])


def read(sock: socket.socket) -> tuple[list[Event], bool]:
    """Return the pending events, and whether they are complete."""
    events = []
    packets: dict[bytes, TracedPacket] = {}  # Only a chain's first event has the headers.
    datagrams = [data for data, _ in subscription.receive(sock)]
    for data in filter(None, datagrams):
        for kind, _, _, body in split(data):
            if kind != _TRACE:
                continue
            fields = attributes(body, 4)
            packet_id = fields.get(_ID, b"")
            if _NETWORK_HEADER in fields and (packet := _packet(fields)):
                packets[packet_id] = packet
            if packet_id in packets:
                events.append(_event(packets[packet_id], body[0], fields))
    return events, None not in datagrams and len(datagrams) < subscription.MAX_DATAGRAMS


def _number(fields: dict[int, bytes], kind: int) -> int:
    return int.from_bytes(fields.get(kind, b""), "big")


def _packet(fields: dict[int, bytes]) -> TracedPacket | None:
    header = fields[_NETWORK_HEADER]
    version = header[0] >> 4
    if version == 4 and len(header) >= 20:
        protocol, source, destination = header[9], header[12:16], header[16:20]
    elif version == 6 and len(header) >= 40:
        protocol, source, destination = header[6], header[8:24], header[24:40]
    else:  # Another program traces ARP, for example.
        return None
    return TracedPacket(
        source=ipaddress.ip_address(source),
        destination=ipaddress.ip_address(destination),
        protocol=protocol,
        transport=fields.get(_TRANSPORT_HEADER, b""),
        arrival=_number(fields, _IIF),
        departure=_number(fields, _OIF),
        mark=_number(fields, _MARK),
    )


def _event(packet: TracedPacket, family: int, fields: dict[int, bytes]) -> Event:
    is_policy = _number(fields, _TYPE) == _BY_POLICY
    if is_policy:
        is_drop = _number(fields, _POLICY) == _DROP
    else:
        verdict = attributes(fields.get(_VERDICT, b""))
        is_drop = _VERDICT_CODE in verdict and _number(verdict, _VERDICT_CODE) == _DROP
    return Event(
        packet=packet,
        family=_FAMILIES.get(family, ""),
        table=to_text(fields.get(_TABLE)),
        chain=to_text(fields.get(_CHAIN)),
        handle=None if is_policy else _number(fields, _HANDLE),
        is_drop=is_drop,
    )


def describe(nft: Nftables, event: Event) -> str:
    """Describe the rule or chain policy that caused an event."""
    table = f"{event.family} {event.table}"
    place = f"chain {event.chain} of table {table}"
    if event.handle is None:
        return f"the policy of {place}"
    try:
        lines = nft.text(f"list chain {table} {event.chain}").splitlines()
    except HostError:  # The chain is gone, or the library cannot list it.
        lines = []
    rule = next((line for line in lines if line.endswith(f"# handle {event.handle}")), "")
    text = _COUNTS.sub("", rule.rpartition(" # handle")[0].strip()) or f"number {event.handle}"
    return f"the rule '{text}' in {place}"
