"""Builds path probes that the probe device cannot send itself. This module does no I/O.

A VXLAN device has a single range of source ports, and IPsec selects packets by source port. Probes
of encrypted paths are therefore assembled here and sent through a socket of the host.

Source: RFC 7348 (VXLAN), RFC 791 and RFC 8200 (IP), RFC 768 (UDP), RFC 1071 (checksum).
"""

from __future__ import annotations

import struct
from typing import Final

from agent.dataplane.names import vxlan_mac
from swarm.util.ip import IPAddress

_UDP, _HOP_LIMIT = 17, 64
_HAS_VNI: Final = 0x08 << 24
_ETHER_TYPES: Final = {4: b"\x08\x00", 6: b"\x86\xdd"}


def build(
    vni: int, source: IPAddress, target: IPAddress, ports: tuple[int, int], data: bytes
) -> bytes:
    """Return a VXLAN packet that carries ``data`` in a UDP datagram without a checksum."""
    datagram = struct.pack("!4H", *ports, 8 + len(data), 0) + data
    addresses = source.packed + target.packed
    if source.version == 4:
        header = struct.pack("!BxH4xBB", 0x45, 20 + len(datagram), _HOP_LIMIT, _UDP)
        header += (-int.from_bytes(header + addresses) % 0xFFFF).to_bytes(2)
    else:
        header = struct.pack("!IHBB", 6 << 28, len(datagram), _UDP, _HOP_LIMIT)
    macs = bytes.fromhex((vxlan_mac(target, vni) + vxlan_mac(source, vni)).replace(":", ""))
    frame = macs + _ETHER_TYPES[source.version] + header + addresses + datagram
    return struct.pack("!II", _HAS_VNI, vni << 8) + frame
