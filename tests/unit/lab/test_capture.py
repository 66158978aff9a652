"""Tests of counting captured packets."""

from __future__ import annotations

import struct
from collections import Counter

from swarmctl.lab.capture import PacketCounts

ETHERNET = bytes(12)


def ipv4(protocol: int, payload: bytes, fragment: int = 0) -> bytes:
    head = struct.pack("!BBHHHBBH8x", 0x45, 0, 20 + len(payload), 0, fragment, 64, protocol, 0)
    return ETHERNET + b"\x08\x00" + head + payload


def ipv6(protocol: int, payload: bytes) -> bytes:
    head = struct.pack("!IHBB32x", 6 << 28, len(payload), protocol, 64)
    return ETHERNET + b"\x86\xdd" + head + payload


def vxlan(vni: int, port: int = 4789) -> bytes:
    return struct.pack("!HHHHII", 40000, port, 24, 0, 0x08000000, vni << 8) + bytes(8)


def test_packets_are_counted_by_type() -> None:
    counts = PacketCounts()
    for frame in (
        ipv4(50, struct.pack("!II", 0xABCD, 1)),
        ipv6(50, struct.pack("!II", 0xABCE, 1)),
        ipv4(17, vxlan(4097)),
        ipv6(17, vxlan(4097)),
        ipv6(17, vxlan(70001)),
        ipv4(17, vxlan(4098, port=4790)),
        ipv4(17, vxlan(4099), fragment=0x2000),
        ipv6(44, bytes(40)),
        ipv4(6, bytes(40)),
        ETHERNET + b"\x08\x06" + bytes(46),
        ipv4(17, vxlan(5000))[:40],
        b"",
    ):
        counts.add(frame, 4789)
    assert counts.esp == 2
    assert counts.spis == {0xABCD, 0xABCE}
    assert counts.vxlan == Counter({4097: 2, 70001: 1})
    assert counts.fragments == 2


def test_other_vxlan_port() -> None:
    counts = PacketCounts()
    counts.add(ipv4(17, vxlan(4098, port=4790)), 4790)
    counts.add(ipv4(17, vxlan(4098)), 4790)
    assert counts.vxlan == Counter({4098: 1})
