"""Types for addresses of either IP version, and a faster way to parse them."""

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
    """Like ``ip_interface``, with a cache: starting a task needs its address some 30 times."""
    return ip_interface(text)
