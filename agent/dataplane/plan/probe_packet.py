"""Builds path probes that the probe device cannot send itself. This module does no I/O.

That device sends from the host's namespace. Probes of encrypted paths are therefore assembled here,
and sent through a socket in the IPsec namespace.

Source: RFC 7348 (VXLAN), RFC 791 and RFC 8200 (IP), RFC 768 (UDP), RFC 1071 (checksum).
"""

from __future__ import annotations

import struct
from typing import Final

from agent.dataplane.names import vxlan_mac
from swarm.util.ip import IPAddress

PROBE_VNI: Final = 0xFF6F76
"""The VNI of path probes. It is far above the automatic ones, which start at 4096."""

VXLAN_FLAGS: Final = 0x08000000
"""The first 32 bits of a VXLAN header, with only the I flag set."""
PROBE_SPI: Final = 0x800087FF
"""The SPI that replaces ``VXLAN_FLAGS`` in a probe that imitates ESP in UDP.

Both have the same ones' complement sum, so swapping them leaves the UDP checksum valid.
"""

_UDP: Final = 17
_HOP_LIMIT: Final = 64
_ETHER_TYPES: Final = {4: b"\x08\x00", 6: b"\x86\xdd"}


def build(
    vni: int, source: IPAddress, target: IPAddress, ports: tuple[int, int], data: bytes
) -> bytes:
    """Return a VXLAN packet that carries ``data`` in a UDP datagram without a checksum."""
    datagram = struct.pack("!4H", *ports, 8 + len(data), 0) + data
    addresses = source.packed + target.packed
    if source.version == 4:
        header = struct.pack("!BxH4xBB", 0x45, 20 + len(datagram), _HOP_LIMIT, _UDP)
        checksum = -int.from_bytes(header + addresses) % 0xFFFF
        header += checksum.to_bytes(2)
    else:
        header = struct.pack("!IHBB", 6 << 28, len(datagram), _UDP, _HOP_LIMIT)
    macs = bytes.fromhex((vxlan_mac(target, vni) + vxlan_mac(source, vni)).replace(":", ""))
    frame = macs + _ETHER_TYPES[source.version] + header + addresses + datagram
    return struct.pack("!II", VXLAN_FLAGS, vni << 8) + frame


def imitate_esp_in_udp(vxlan_packet: bytes, port: int) -> bytes:
    """Return a UDP datagram, with its header, that makes a probe look like ESP in UDP.

    It has the same ports as ESP in UDP and starts with an SPI, so firewalls treat both alike. The
    receiver turns it back into VXLAN after its own firewall (see ``ipsec_rules``).
    """
    payload = PROBE_SPI.to_bytes(4) + vxlan_packet[4:]
    return struct.pack("!4H", port, port, 8 + len(payload), 0) + payload
