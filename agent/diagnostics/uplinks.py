"""Examines the host's default route, and what would follow a test packet that was held on it.

All calls block. Only ARP requests are sent. The firewall's verdict on a reply is predicted from
its rules.

Source: RFC 826 (ARP).
"""

from __future__ import annotations

import fcntl
import socket
import struct
import time
from collections.abc import Iterable
from functools import cached_property
from ipaddress import ip_address
from typing import Final

from agent.dataplane.drivers.nftrace import TracedPacket
from agent.linux.rtnetlink import NUD_PERMANENT, RouteSocket
from swarm.errors import SwarmError
from swarm.linux.firewall import ACCEPT, DROP, UNKNOWN, Filter, Packet
from swarm.linux.firewall_reader import read_filters
from swarm.reports.facts import DefaultRouteFacts
from swarm.reports.packets import NOWHERE, GatewayState, UplinkFacts
from swarm.util.ip import IPAddress

ARP_ATTEMPTS: Final = 3
ARP_SECONDS: Final = 0.5
"""How long each ARP request waits for its reply."""

_ETH_P_ARP: Final = 0x0806
_ARP: Final = struct.Struct("!6sH6s4s6s4s")
_ETHERNET_AND_IPV4: Final = bytes.fromhex("000108000604")
_REQUEST: Final = 1
_SIOCGIFFLAGS: Final = 0x8913
_IFF_NOARP: Final = 0x80
# linux/netfilter_ipv4.h
_CONNTRACK_PRIORITY: Final = -200
_DNAT_PRIORITY: Final = -100


class Uplinks:
    """Examines the host's uplinks during one run. It asks each gateway only once."""

    def __init__(self, routes: RouteSocket) -> None:
        self._routes = routes
        self._gateways: dict[tuple[int, IPAddress], GatewayState] = {}

    def examine(self, arrived: TracedPacket, leaving: TracedPacket) -> UplinkFacts:
        """Examine a forwarded TCP packet's uplink, given the packet as it came and as it left."""
        route = self._routes.route_to(
            leaving.destination, source=arrived.source, arrival=arrived.arrival, mark=leaving.mark
        )
        gateway = None
        if route is not None and route.ifindex == leaving.departure:
            gateway = leaving.destination if route.direct else route.via
        routes_back = (
            self._routes.route_to(
                arrived.source, source=leaving.destination, arrival=leaving.departure, mark=mark
            )
            for mark in (0, leaving.mark)
        )
        try:
            inner, outer = map(socket.if_indextoname, (arrived.arrival, leaving.departure))
            verdict, rule = judge_reply(self._filters, (arrived, inner), (leaving, outer))
            state = self._ask(gateway, leaving, outer) if gateway else GatewayState.UNKNOWN
        except (SwarmError, OSError) as error:
            return UplinkFacts(error=str(error))
        return UplinkFacts(
            gateway=str(gateway or ""),
            gateway_state=state,
            routes_replies=any(routes_back),
            admits_replies=verdict == ACCEPT,
            drops_replies=verdict == DROP,
            reply_rule=rule,
        )

    @cached_property
    def _filters(self) -> list[Filter]:
        return read_filters(4, ("ingress", "prerouting", "forward", "postrouting"))

    def _ask(self, gateway: IPAddress, leaving: TracedPacket, interface: str) -> GatewayState:
        key = leaving.departure, gateway
        if key not in self._gateways:
            self._gateways[key] = ask_gateway(self._routes, interface, gateway)
        return self._gateways[key]


def examine_default_route(addresses: Iterable[str]) -> DefaultRouteFacts:
    """Test the host's route to outside addresses, which may be for one of its ``addresses``."""
    outside = ip_address(NOWHERE)
    try:
        with RouteSocket() as routes:
            sources = (None, *map(ip_address, addresses))
            found = (routes.route_to(outside, source=source) for source in sources)
            route = next(filter(None, found), None)
            if route is None:
                return DefaultRouteFacts()
            interface = socket.if_indextoname(route.ifindex)
            if route.via is None:
                return DefaultRouteFacts(interface=interface)
            state = ask_gateway(routes, interface, route.via)
    except (SwarmError, OSError) as error:
        return DefaultRouteFacts(error=str(error))
    return DefaultRouteFacts(interface=interface, gateway=str(route.via), gateway_state=state)


def ask_gateway(routes: RouteSocket, interface: str, gateway: IPAddress) -> GatewayState:
    """Test a gateway with ARP requests, because an idle neighbour entry outlives its gateway."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sock:
        sock.bind((interface, _ETH_P_ARP))
        request = struct.pack("16s24x", interface.encode())
        (flags,) = struct.unpack_from("16xH", fcntl.ioctl(sock, _SIOCGIFFLAGS, request))
        if flags & _IFF_NOARP or len(sock.getsockname()[4]) != 6:
            return GatewayState.UNKNOWN
        mac = _resolve(sock, gateway)
    key = socket.if_nametoindex(interface), gateway
    static = [
        entry.mac
        for entry in routes.neighbours()
        if (entry.ifindex, entry.ip) == key and entry.state & NUD_PERMANENT
    ]
    if not mac:
        return GatewayState.UNKNOWN if static else GatewayState.SILENT
    return GatewayState.MISADDRESSED if static and mac not in static else GatewayState.ANSWERS


def _resolve(sock: socket.socket, gateway: IPAddress) -> str:
    """Return the MAC address with which a gateway answers on a packet socket, or ""."""
    interface, *_, own_mac = sock.getsockname()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as lookup:
        lookup.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        lookup.connect((str(gateway), 1))  # This only chooses the source address.
        source = socket.inet_aton(lookup.getsockname()[0])
    request = _ARP.pack(_ETHERNET_AND_IPV4, _REQUEST, own_mac, source, bytes(6), gateway.packed)
    for _ in range(ARP_ATTEMPTS):
        sock.sendto(request, (interface, _ETH_P_ARP, 0, 0, b"\xff" * 6))
        deadline = time.monotonic() + ARP_SECONDS
        while (remaining := deadline - time.monotonic()) > 0:
            sock.settimeout(remaining)
            try:
                data = sock.recv(_ARP.size).ljust(_ARP.size, b"\0")
            except TimeoutError:
                break
            _, _, mac, sender, _, _ = _ARP.unpack(data)
            if sender == gateway.packed:
                return str(mac.hex(":"))
    return ""


def judge_reply(
    filters: Iterable[Filter], inside: tuple[TracedPacket, str], outside: tuple[TracedPacket, str]
) -> tuple[str, str]:
    """Return the verdict on the replies to a packet, and the rule that drops or may drop them.

    ``inside`` and ``outside`` are the packet and its interface before and after masquerading.
    """
    result = ACCEPT, ""
    for table in filters:
        for flags in ("syn,ack", "ack"):
            reply = {**_reply_at(table, inside, outside), "tcp_flags": flags}
            verdict = table.verdict(reply)
            if verdict == ACCEPT:
                continue
            reached = table.walk(reply)
            rules = [rule for rule in reached if rule.target in {DROP, UNKNOWN}]
            result = verdict, table.describe(max(rules, key=reached.__getitem__))
            if verdict == DROP:
                return result
    return result


def _reply_at(
    table: Filter, inside: tuple[TracedPacket, str], outside: tuple[TracedPacket, str]
) -> Packet:
    """Return those fields of a reply that a filter can see at its hook."""
    (request, inner), (masqueraded, outer) = inside, outside

    def precedes(priority: int) -> bool:
        return table.hook == "ingress" or (
            table.hook == "prerouting" and table.priority <= priority
        )

    seen = masqueraded if precedes(_DNAT_PRIORITY) else request
    client_port, server_port = map(str, struct.unpack_from("!HH", seen.transport))
    reply = {
        "iifname": outer,
        "saddr": str(seen.destination),
        "saddr_type": "unicast",
        "sport": server_port,
        "daddr": str(seen.source),
        "daddr_type": "local" if seen is masqueraded else "unicast",
        "dport": client_port,
        "l4proto": "tcp",
        "pkttype": "host",
        "ipsec": "missing",
    }
    if not precedes(_CONNTRACK_PRIORITY):
        reply["state"] = "established"
        reply |= {"status": "snat", "direction": "reply", "original_dport": server_port}
    if table.hook in {"forward", "postrouting"}:
        reply["oifname"] = inner
    return reply
