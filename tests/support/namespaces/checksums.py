"""Checksums of UDP packets that a network card has to complete."""

from __future__ import annotations

import struct


def partial_checksum(size: int, source: str, target: str) -> int:
    """Return what the kernel writes into a UDP checksum field for a device to complete."""
    packed = b"".join(bytes(map(int, ip.split("."))) for ip in (source, target))
    total = sum(struct.unpack("!4H", packed)) + 17 + size
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total
