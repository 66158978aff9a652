"""Type aliases and limits for IPv4 and IPv6, and a caching address parser."""

from __future__ import annotations

from functools import lru_cache
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_interface,
)
from typing import Final

IPAddress = IPv4Address | IPv6Address
IPInterface = IPv4Interface | IPv6Interface
IPNetwork = IPv4Network | IPv6Network

MAX_CONTROL_PACKET: Final = 1200
"""Largest IP packet on the manager and gossip ports, in bytes.

Tunnels and VPNs can drop larger ones without an ICMP error. This size fits a path with IPv6's
minimum of 1,280 bytes, even inside WireGuard.
"""


@lru_cache(maxsize=256)
def parse_interface(text: str) -> IPInterface:
    """Parse an address with a prefix length, like ``ip_interface``, and cache the result.

    Starting a task parses its address about 30 times.
    """
    return ip_interface(text)
