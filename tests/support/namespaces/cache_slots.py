"""Reads the fast path's cache, whose layout ``agent/fastpath/cache.h`` defines."""

from __future__ import annotations

import struct
from collections.abc import Collection

from agent.fastpath import libbpf, tc
from agent.linux.rtnetlink import RouteSocket
from swarm.linux.netns import in_netns

SLOTS_LOG2 = 14
FAR_SIDES_LOG2 = 16
EXPIRY = 1.1
"""Seconds after which every entry has expired, also by the kernel's coarse clock."""

_SLOTS = 1 << SLOTS_LOG2
_MAX_SLOT_SIZE = 1024
_FAR_INDEX = slice(24, 28)
_NEAR_PORTS = slice(48, 52)


def lacks_entry(router: str, port_pairs: Collection[frozenset[int]]) -> bool:
    """Return whether a router has a cache in which a connection has no slot, or no hint to it.

    ``port_pairs`` are the connection's ports as each end sees them.
    """
    with in_netns(router), RouteSocket() as netlink:
        program = tc.program_id(netlink, tc.SHARED_INGRESS)
    with libbpf.maps_of(program) as maps:
        if not maps:
            return False
        for number in range(_SLOTS):
            slot = libbpf.lookup(maps["slots"], struct.pack("=I", number), _MAX_SLOT_SIZE)
            if frozenset(struct.unpack("!HH", slot[_NEAR_PORTS])) in port_pairs:
                (hint,) = struct.unpack("=Q", libbpf.lookup(maps["far_sides"], slot[_FAR_INDEX], 8))
                if hint % _SLOTS == number:
                    return False
    return True
