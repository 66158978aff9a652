"""Computes the MTU inside the tunnel."""

from __future__ import annotations

from typing import Final

VXLAN_OVERHEAD: Final = {4: 50, 6: 70}
"""VXLAN overhead in bytes, by the underlay's IP version.

It consists of the outer IP header, UDP (8), VXLAN (8) and the inner Ethernet header (14).
"""

ESP_OVERHEAD: Final = 26
"""ESP overhead in bytes: header 8, IV 8, trailer 2, ICV 8 (transport mode, AES-GCM)."""

ESP_IN_UDP_EXTRA: Final = 16
"""Additional bytes for ESP inside UDP: a second UDP header, and 8 more for a 128-bit ICV."""

ETHERNET_MTU: Final = 1500
"""The underlay MTU that Docker engines always assume."""


def overlay_mtu(underlay_mtu: int, family: int, encrypted: bool) -> int:
    """Return the largest MTU that a container can have.

    Args:
        underlay_mtu: the path MTU between the nodes, in bytes.
        family: IP version of the underlay.
        encrypted: whether the tunnel is inside ESP, whose payload is a multiple of 4 bytes.

    Source: Docker's overlay driver, which ignores the underlay's MTU and IP version; RFC 7348, RFC
    4106.
    """
    inner = underlay_mtu - VXLAN_OVERHEAD[family]
    if encrypted:
        inner = (inner - ESP_OVERHEAD) // 4 * 4
    return inner


def network_mtu(requested: int, underlay_mtu: int, family: int, encrypted: bool) -> int:
    """Return the MTU of a network's interfaces.

    The default is never larger than Docker's, because engines on the same network would not accept
    larger packets. A requested MTU can be larger (jumbo frames), up to the underlay's limit.

    Args:
        requested: the requested MTU in bytes, or 0 for the default.
        underlay_mtu: the smallest path MTU to another node, in bytes.
        family: IP version of the underlay.
        encrypted: whether the tunnel is inside ESP.
    """
    default = overlay_mtu(ETHERNET_MTU, family, encrypted)
    return min(requested or default, overlay_mtu(underlay_mtu, family, encrypted))
