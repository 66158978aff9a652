"""Type aliases for IPv4 and IPv6 values, and a caching address parser."""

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

IPAddress = IPv4Address | IPv6Address
IPInterface = IPv4Interface | IPv6Interface
IPNetwork = IPv4Network | IPv6Network


@lru_cache(maxsize=256)
def parse_interface(text: str) -> IPInterface:
    """Parse an address with a prefix length, like ``ip_interface``, and cache the result.

    Starting a task parses its address about 30 times.
    """
    return ip_interface(text)
