"""Marks subnets as used in the host's routing table, without changing the path of any packet.

Docker's allocator skips every IPv4 subnet that overlaps a route of link scope in the main table.
A *reservation* is such a route, for a type of service that route lookups never match: they compare
only the three bits that RFC 791 defines. Docker does not check a subnet that the user chooses.

A reservation must not overlap another such route or one of Docker's networks. Of two nested ranges,
its allocator skips only the inner one.

All functions act on the calling thread's network namespace.

Source: moby ``libnetwork/netutils/utils_linux.go``; Linux ``net/ipv4/fib_trie.c``.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Final

from agent.dataplane.names import RESERVATION_PROTOCOL
from agent.linux.rtnetlink import RTN_THROW, RouteSocket, delete_route, put_route
from swarm.util.ip import IPNetwork

UNMATCHED_TOS: Final = 0xFC


def reserve(subnets: AbstractSet[IPNetwork], *, keep_others: bool = False) -> int:
    """Reserve IPv4 subnets and release all others. Return the number of changed routes."""
    with RouteSocket() as netlink:
        routes = netlink.routes(4, RTN_THROW)
        present = {route.target for route in routes if route.protocol == RESERVATION_PROTOCOL}
        missing = subnets - present
        surplus = set() if keep_others else present - subnets
        for change, targets in ((put_route, missing), (delete_route, surplus)):
            for target in targets:
                netlink.request(
                    change(target, protocol=RESERVATION_PROTOCOL, kind=RTN_THROW, tos=UNMATCHED_TOS)
                )
    return len(missing) + len(surplus)
