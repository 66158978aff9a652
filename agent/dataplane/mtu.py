"""Computes the MTU inside the tunnel."""

from __future__ import annotations

from typing import Final

VXLAN_OVERHEAD: Final = {4: 50, 6: 70}
"""Bytes by IP version of the underlay: outer IP, UDP 8, VXLAN 8, inner Ethernet 14."""

ESP_OVERHEAD: Final = 26
"""Bytes: ESP header 8, IV 8, trailer 2, ICV 8 (transport mode, AES-GCM, 64-bit ICV)."""

ESP_IN_UDP_EXTRA: Final = 16
"""Bytes more than that: a second UDP header, and the other half of a 128-bit ICV."""

ETHERNET_MTU: Final = 1500
"""What Docker's engines assume of every underlay."""


def overlay_mtu(underlay_mtu: int, family: int, encrypted: bool) -> int:
    """Return the largest MTU that a container can have.

    Args:
        underlay_mtu: of the path between the nodes, bytes.
        family: IP version of the underlay.
        encrypted: whether the tunnel is inside ESP, whose payload is a multiple of 4 bytes.

    Source: Docker's overlay driver, which ignores the underlay's MTU and IP version; RFC 7348, RFC 4106.
    """
    inner = underlay_mtu - VXLAN_OVERHEAD[family]
    if encrypted:
        inner = (inner - ESP_OVERHEAD) // 4 * 4
    return inner


def network_mtu(requested: int, underlay_mtu: int, family: int, encrypted: bool) -> int:
    """Return the MTU of a network's interfaces.

    The default is never larger than Docker's, because engines on the same network would not accept more. A
    requested one can be (jumbo frames), up to what the underlay carries.

    Args:
        requested: bytes; 0 for the default.
        underlay_mtu: of the smallest path to another node, bytes.
        family: IP version of the underlay.
        encrypted: whether the tunnel is inside ESP.
    """
    default = overlay_mtu(ETHERNET_MTU, family, encrypted)
    return min(requested or default, overlay_mtu(underlay_mtu, family, encrypted))
