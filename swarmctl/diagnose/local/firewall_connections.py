"""Predicts whether a host's firewall admits IPv4 connections. This module does no I/O.

Only filter rules count. NAT rules, bridge and egress filters, filters on the ports of a bond or
bridge, and tc and XDP programs are ignored. A rule that cannot be evaluated, such as one with a
mark, a rate limit, an ipset or a queue, makes the result unknown if the result depends on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from itertools import islice
from typing import Final

from swarm.linux.firewall import ACCEPT, DROP, UNKNOWN, Filter, Packet, Rule, parse_range

MAX_STEPS: Final = 200_000
"""Maximum number of rules and set elements that one search evaluates before it returns UNKNOWN."""

_EPHEMERAL_PORTS: Final = "32768-60999"
_IMPOSSIBLE_CLIENTS: Final = ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3")
# linux/netfilter_ipv4.h
_CONNTRACK_PRIORITY: Final = -200
_DNAT_PRIORITY: Final = -100
_SNAT_PRIORITY: Final = 100


@dataclass(frozen=True, slots=True)
class Interface:
    """An interface's name, and the destination address of a connection's packets on it."""

    name: str = ""
    address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class InboundConnection:
    """A connection from another host to this one. An empty string stands for any value."""

    uplink: Interface
    mesh: Interface | None = None
    """The routing mesh interface for a forwarded connection, or None for a local one."""
    protocol: str = "tcp"
    client: str = ""
    port: str = ""
    target_port: str = ""
    """The port after DNAT, if that changes it."""

    def packets(self, table: Filter) -> Iterator[Packet]:
        """Yield the packets of the handshake that traverse a filter, as they appear there."""
        request_hooks = {"ingress", "prerouting", "forward", "postrouting"}
        reply_hooks = request_hooks
        if self.mesh is None:
            request_hooks = {"ingress", "prerouting", "input"}
            reply_hooks = {"output", "postrouting"}
        if table.hook in request_hooks:
            yield self._packet(table, self._request(table), "new", "syn")
        if self.mesh is None and self.protocol == "udp":
            return  # VXLAN has no replies.
        if table.hook in reply_hooks:
            yield self._packet(table, self._reply(table), "established", "syn,ack")
        if table.hook in request_hooks:
            yield self._packet(table, self._request(table), "established", "ack")

    def _request(self, table: Filter) -> Packet:
        is_translated = not _runs_before(table, _DNAT_PRIORITY)
        server = self.mesh if self.mesh and is_translated else self.uplink
        return {
            "direction": "original",
            "iifname": self.uplink.name,
            "oifname": self.mesh.name if self.mesh else "",
            "saddr": self.client,
            "saddr_type": "unicast",
            "sport": _EPHEMERAL_PORTS,
            "daddr": server.address,
            "daddr_type": "local" if server is self.uplink else "unicast",
            "dport": self._port_of(server),
        }

    def _port_of(self, server: Interface) -> str:
        return self.port if server is self.uplink else self.target_port or self.port

    def _reply(self, table: Filter) -> Packet:
        is_restored = table.hook == "postrouting" and table.priority > _SNAT_PRIORITY
        server = self.mesh if self.mesh and not is_restored else self.uplink
        return {
            "direction": "reply",
            "iifname": self.mesh.name if self.mesh else "",
            "oifname": self.uplink.name,
            "saddr": server.address,
            "saddr_type": "local" if server is self.uplink else "unicast",
            "sport": self._port_of(server),
            "daddr": self.client,
            "daddr_type": "unicast",
            "dport": _EPHEMERAL_PORTS,
        }

    def _packet(self, table: Filter, addressing: Packet, state: str, flags: str) -> Packet:
        """Build a simulated packet with only the fields that are available at a filter's hook."""
        packet = {**addressing, "l4proto": self.protocol, "tcp_flags": flags, "pkttype": "host"}
        if self.mesh:
            packet["ipsec"] = "missing"
        if _runs_before(table, _CONNTRACK_PRIORITY):
            del packet["direction"]
        else:
            packet["state"] = state
            packet["original_dport"] = self.port
        if not _runs_before(table, _DNAT_PRIORITY):
            packet["status"] = "dnat" if self.mesh else "none"
        if table.hook in {"ingress", "prerouting"}:
            del packet["oifname"]
        elif table.hook == "postrouting":
            del packet["iifname"]
        return {field: value for field, value in packet.items() if value}


def _runs_before(table: Filter, priority: int) -> bool:
    """Return whether a filter precedes connection tracking or DNAT, given the step's priority."""
    if table.hook in {"prerouting", "output"}:
        return table.priority <= priority
    return table.hook == "ingress"


def verdict(filters: Iterable[Filter], connection: InboundConnection) -> str:
    """Return ACCEPT or DROP if that is certain for all such connections, and otherwise UNKNOWN."""
    result = ACCEPT
    for table in filters:
        for packet in connection.packets(table):
            packet_verdict = table.verdict(packet)
            if packet_verdict == DROP:
                return DROP
            if packet_verdict == UNKNOWN:
                result = UNKNOWN
    return result


def reached_rules(table: Filter, connection: InboundConnection) -> Iterator[tuple[Rule, Packet]]:
    """Yield each rule that may match a packet of the connection, with that packet."""
    for packet in connection.packets(table):
        for rule in table.walk(packet):
            yield rule, packet


def best_verdict(verdicts: Iterable[str]) -> str:
    """Combine alternatives: ACCEPT if one is accepted, DROP if all are dropped, else UNKNOWN."""
    result = DROP
    for alternative in verdicts:
        if alternative == ACCEPT:
            return ACCEPT
        if alternative == UNKNOWN:
            result = UNKNOWN
    return result


def admits_anyone(
    filters: Sequence[Filter], connection: InboundConnection, local: Sequence[str] = ()
) -> str:
    """Determine whether the firewall accepts a connection from at least one remote client.

    If the connection specifies no port, all ports are considered.

    Args:
        filters: the firewall.
        connection: the fields that are fixed.
        local: the addresses and subnets on this host, which no remote client can have.

    Returns:
        ACCEPT if one is certainly accepted, DROP if all are certainly dropped, or else UNKNOWN.
    """
    excluded = [parse_range(subnet) for subnet in (*_IMPOSSIBLE_CLIENTS, *local)]
    steps_per_verdict = sum(map(_size, filters))
    steps = 0

    def search(candidate: InboundConnection) -> str:
        nonlocal steps
        steps += steps_per_verdict
        result = verdict(filters, candidate)
        if result != UNKNOWN or (candidate.port and candidate.client):
            return result
        result = DROP
        for narrower in _narrow(filters, candidate, excluded):
            result = best_verdict((result, search(narrower)))
            if result == ACCEPT:
                return ACCEPT
            if steps > MAX_STEPS:
                return UNKNOWN
        return result

    return search(connection)


def sample_clients(
    filters: Sequence[Filter], connections: Iterable[InboundConnection], local: Sequence[str]
) -> Iterator[str]:
    """Yield a remote client from each range that the rules distinguish, within ``MAX_STEPS``."""
    excluded = [parse_range(subnet) for subnet in (*_IMPOSSIBLE_CLIENTS, *local)]
    most = MAX_STEPS // (sum(map(_size, filters)) or 1) + 1
    for connection in connections:
        for sample in islice(_narrow(filters, connection, excluded), most):
            yield sample.client


def _size(table: Filter) -> int:
    size = 0
    for rules in table.chains.values():
        for rule in rules:
            size += max((len(condition.values) for condition in rule.conditions), default=1)
    return size


def _narrow(
    filters: Sequence[Filter], connection: InboundConnection, excluded: Sequence[range]
) -> Iterator[InboundConnection]:
    """Yield copies of a connection with sample ports or, if it has a port, sample clients.

    There is one sample from each range of values that the rules distinguish.
    """
    if not connection.port:
        ports = _listed_ranges(filters, connection, {"sport", "dport", "original_dport"})
        for port in _boundaries(ports, range(1, 2**16)):
            yield replace(connection, port=str(port))
        return
    addresses = _listed_ranges(filters, connection, {"saddr", "daddr"})
    for address in _boundaries([*addresses, *excluded], range(2**32)):
        if not any(address in subnet for subnet in excluded):
            yield replace(connection, client=str(IPv4Address(address)))


def _listed_ranges(
    filters: Sequence[Filter], connection: InboundConnection, fields: set[str]
) -> Iterator[range]:
    for table in filters:
        for rule, packet in reached_rules(table, connection):
            for condition in rule.unknowns(packet):
                if condition.field in fields:
                    yield from condition.ranges or ()


def _boundaries(ranges: Iterable[range], valid: range) -> list[int]:
    """Split ``valid`` at both ends of every range, and return the first number of each piece."""
    numbers = {valid.start}
    for listed in ranges:
        numbers.update((listed.start, listed.stop))
    return sorted(number for number in numbers if number in valid)
