"""Finds the handshakes that containers have sent to overlay addresses which nothing has.

The redirect to our name server turns on IPv4 connection tracking in every container, and conntrack
keeps an unanswered handshake for two minutes. Listing its entries takes long, so that is only done
for addresses which the container's neighbour table shows to be in use.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from agent.dns.departures import Departure
from agent.linux import conntrack
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns
from swarm.util.ip import IPAddress

GRACE_SECONDS: Final = 10
"""Time for which clients may go on using an address that has left: twice the TTL of its name."""

_SYN_SENT_TIMEOUT: Final = 120  # nf_conntrack_tcp_timeout_syn_sent
_IN_USE: Final = 0x3B  # NUD_INCOMPLETE, NUD_REACHABLE, NUD_DELAY, NUD_PROBE and NUD_FAILED


class Handshake(NamedTuple):
    """An unanswered TCP handshake, with its monotonic time."""

    time: float
    address: IPAddress
    port: int


def active_neighbours(netns: str) -> list[IPAddress]:
    """Return the IPv4 neighbours to which a container sends packets, or has failed to. Blocks."""
    try:
        with in_netns(netns), RouteSocket() as netlink:
            entries = netlink.neighbours()
    except (SwarmError, OSError):  # the container has just ended
        return []
    return [it.ip for it in entries if it.ip and it.ip.version == 4 and it.state & _IN_USE]


def unanswered(netns: str, addresses: Collection[IPAddress]) -> list[Handshake]:
    """Return a container's unanswered handshakes to some addresses. This call blocks."""
    try:
        with in_netns(netns):
            entries = list(conntrack.find_to(addresses))
    except (SwarmError, OSError):  # the container has just ended
        return []
    now = time.monotonic()
    return [
        Handshake(min(now - _SYN_SENT_TIMEOUT + it.timeout, now), it.backend, it.port)
        for it in entries
        if it.open and it.movable and it.backend in addresses
    ]


def last_mistake(
    handshakes: Iterable[Handshake],
    departure: Departure | None,
    tests: Collection[tuple[float, float]],
) -> Handshake | None:
    """Return the last handshake to an address that its client should no longer have used.

    ``tests`` are the periods in which a diagnostic command has connected from that client.
    """
    since = departure.time + GRACE_SECONDS if departure else float("-inf")
    late = (it for it in handshakes if it.time > since)
    # The kernel rounds its timeouts down to seconds.
    real = (it for it in late if not any(start - 1 <= it.time <= end for start, end in tests))
    return max(real, default=None)
