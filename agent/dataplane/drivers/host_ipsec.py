"""Parses the host's own IPsec policies, such as those of strongSwan. This module does no I/O.

The kernel applies only one policy to a packet. Ours wins, so our packets would bypass the host's
tunnel, and the receiver would reject them for that. Therefore our policy continues with the
templates of the one that it displaces, and packets are encrypted twice.

Source: Linux ``include/uapi/linux/xfrm.h``; ``net/xfrm/xfrm_policy.c``, ``xfrm_tmpl_resolve_one``.
"""

from __future__ import annotations

import ipaddress
import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from agent.dataplane.drivers.xfrm import (
    ACTION_ALLOW,
    DIR_OUT,
    IPPROTO_UDP,
    XFRMA_IF_ID,
    XFRMA_MARK,
    XFRMA_TMPL,
)
from agent.linux.netlink import attributes
from agent.linux.rtnetlink import FAMILY
from swarm.util.ip import IPAddress, IPNetwork

_POLICY: Final = struct.Struct("=16s16s 2s2s 2xH HBBB 11x 96x I4xBB6x")  # xfrm_userpolicy_info


class HostPolicy(NamedTuple):
    """Another program's outbound IPsec policy. The lowest ``priority`` wins, and ours is 0."""

    source: IPNetwork
    destination: IPNetwork
    port: int
    port_mask: int
    priority: int
    templates: bytes

    def __str__(self) -> str:
        return f"src {self.source} dst {self.destination}"


def parse(bodies: Iterable[bytes]) -> Iterator[HostPolicy]:
    """Yield the other programs' policies in a netlink dump that can match our packets.

    Policies that select source ports are assumed to be ours.
    """
    for body in bodies:
        fields = _POLICY.unpack_from(body)
        destination, source, port, port_mask, source_port_mask, family = fields[:6]
        destination_bits, source_bits, protocol, priority, direction, action = fields[6:]
        if source_port_mask or (direction, action) != (DIR_OUT, ACTION_ALLOW):
            continue
        extras = attributes(body, _POLICY.size)
        if protocol in {0, IPPROTO_UDP} and not extras.keys() & {XFRMA_MARK, XFRMA_IF_ID}:
            size = 4 if family == FAMILY[4] else 16
            yield HostPolicy(
                source=ipaddress.ip_network((source[:size], source_bits), strict=False),
                destination=ipaddress.ip_network(
                    (destination[:size], destination_bits), strict=False
                ),
                port=int.from_bytes(port),
                port_mask=int.from_bytes(port_mask),
                priority=priority,
                templates=extras.get(XFRMA_TMPL, b""),
            )


def displaced(
    policies: Iterable[HostPolicy], local: IPAddress, remote: IPAddress, port: int
) -> HostPolicy | None:
    """Return the host's policy that would apply to VXLAN packets to ``remote`` without ours."""
    matching = []
    for policy in policies:
        port_matches = (port & policy.port_mask) == (policy.port & policy.port_mask)
        if port_matches and local in policy.source and remote in policy.destination:
            matching.append(policy)
    return min(matching, key=lambda policy: policy.priority, default=None)
