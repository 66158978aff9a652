"""Tells a bridge's local containers which MAC an address has now.

An engine gives each new container a random MAC, even if it has its predecessor's address. Without
an announcement, others would send to the old MAC for up to a minute. Each node announces to its own
containers, because a node that has just joined a network does not know where to flood yet.

The frames enter the bridge through the responder's UDP socket. Closing a packet socket would take
an RCU grace period.

Source: RFC 5227, section 3; RFC 4861, section 7.2.6.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection
from ipaddress import IPv6Address
from typing import Final

from agent.dataplane.names import RESPONDER_PORT, RESPONDER_VNI
from agent.dataplane.plan.objects import ProxyNeighbour
from agent.dataplane.plan.probe_packet import VXLAN_FLAGS
from agent.linux import sysctl

_VXLAN_HEADER: Final = struct.pack("!II", VXLAN_FLAGS, RESPONDER_VNI << 8)
_ARP_REPLY: Final = bytes.fromhex("0806 0001 0800 06 04 0002")  # from the Ethernet type on
_ALL_NODES: Final = IPv6Address("ff02::1").packed
_ADVERTISEMENT: Final = 136
_OVERRIDE: Final = 0x20
_TARGET_MAC_OPTION: Final = bytes([2, 1])


def send(neighbours: Collection[ProxyNeighbour]) -> None:
    """Announce addresses in the router whose namespace the calling thread is in."""
    if not neighbours:
        return
    # The containers have inherited the same setting from the host.
    drops_gratuitous = any(
        sysctl.read(f"net/ipv4/conf/{scope}/drop_gratuitous_arp") == "1"
        for scope in ("all", "default")
    )
    arp = _unaddressed_arp if drops_gratuitous else _gratuitous_arp
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for neighbour in neighbours:
            mac = bytes.fromhex(neighbour.mac.replace(":", ""))
            build = arp if neighbour.ip.version == 4 else _advertisement
            frame = build(neighbour.ip.packed, mac)
            sock.sendto(_VXLAN_HEADER + frame, ("127.0.0.1", RESPONDER_PORT))


def _gratuitous_arp(ip: bytes, mac: bytes) -> bytes:
    return b"\xff" * 6 + mac + _ARP_REPLY + mac + ip + mac + ip


def _unaddressed_arp(ip: bytes, mac: bytes) -> bytes:
    """Build an ARP reply to nobody. It only replaces entries older than ``locktime``, a second."""
    return b"\xff" * 6 + mac + _ARP_REPLY + mac + ip + bytes(len(mac + ip))


def _advertisement(ip: bytes, mac: bytes) -> bytes:
    message = struct.pack("!BxxxB3x", _ADVERTISEMENT, _OVERRIDE) + ip + _TARGET_MAC_OPTION + mac
    addresses = ip + _ALL_NODES
    total = int.from_bytes(addresses + message) + socket.IPPROTO_ICMPV6 + len(message)
    message = message[:2] + (-total % 0xFFFF).to_bytes(2) + message[4:]
    header = struct.pack("!IHBB", 6 << 28, len(message), socket.IPPROTO_ICMPV6, 255)
    return b"\x33\x33" + _ALL_NODES[-4:] + mac + b"\x86\xdd" + header + addresses + message
