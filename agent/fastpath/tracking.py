"""Makes up for the packets that a router's connection tracking misses. Runs in the router's network namespace.

Its sequence numbers are out of date after the first packets on the fast path. So it may take an idle connection for one
with unacknowledged data, which it would forget after five minutes, and it believes no reset. Sysctls keep it from
shortening any entry's life. Instead, the programs note resets and data that really stays unanswered, and the agent gives
these entries the timeouts that the kernel would have given them.

Source: Linux ``net/netfilter/nf_conntrack_proto_tcp.c``, ``nf_conntrack_tcp_packet``.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Collection
from ipaddress import ip_address
from typing import Final, NamedTuple

from agent.fastpath import libbpf
from agent.linux import conntrack, rtnetlink
from agent.linux.netlink import Message, NetlinkError, attribute
from agent.linux.sysctl import IpSysctls
from swarm.util.ip import IPAddress

MAX_RESETS: Final = 65536
"""That the programs remember until the agent takes them, as in ``cache.h``."""
RESETS_PER_STEP: Final = 2048
"""That the agent takes at once, and at least every second. Outside clients can cause many."""

_ESTABLISHED: Final = str(5 * 24 * 3600)
UNANSWERED_TIMEOUT: Final = 300
"""Seconds; the kernel's default for both ``_TIMEOUTS``."""
_TIMEOUTS: Final = (
    "net/netfilter/nf_conntrack_tcp_timeout_unacknowledged",
    "net/netfilter/nf_conntrack_tcp_timeout_max_retrans",
)
_SYSCTLS: Final = {
    "net/netfilter/nf_conntrack_tcp_ignore_invalid_rst": "1",  # or it would not be translated
    **dict.fromkeys(_TIMEOUTS, _ESTABLISHED),
}
_RESET: Final = struct.Struct("=16sHH2xH16sII")
_GETROUTE, _RTA_DST = 26, 1


class Reset(NamedTuple):
    """A TCP connection as it appears at a port, with the indexes of the router's uplink and of the port, and its remaining seconds."""

    local: IPAddress
    local_port: int
    peer: IPAddress
    peer_port: int
    router: int
    port: int
    timeout: int


def tolerate_gaps() -> None:
    """Set the sysctls; raises HostError before Linux 5.14."""
    with IpSysctls() as sysctls:
        for path, value in _SYSCTLS.items():
            if sysctls.read(path) != value:
                sysctls.write(path, value)


def restore_timeouts() -> None:
    """Leave the timeouts to the kernel again, in a router that has lost the programs."""
    conntrack.forget_unacknowledged()  # what it believes is out of date
    with IpSysctls() as sysctls:
        for path in _TIMEOUTS:
            sysctls.write(path, str(UNANSWERED_TIMEOUT))


def take(resets: int) -> list[Reset]:
    """Remove a batch from the map with this descriptor, and return it; in any namespace."""
    found = []
    for key, (unanswered,) in libbpf.take(resets, _RESET.size, 1, RESETS_PER_STEP).items():
        local, local_port, peer_port, version, peer, router, port = _RESET.unpack(key)
        near, far = (ip_address(each[:4] if version == 4 else each) for each in (local, peer))
        ends = near, socket.ntohs(local_port), far, socket.ntohs(peer_port)
        timeout = UNANSWERED_TIMEOUT if unanswered else conntrack.RESET_TIMEOUT
        found.append(Reset(*ends, router, port, timeout))
    return found


def expire(resets: Collection[Reset]) -> None:
    """Let the entries of these connections expire, except where a container has forged its address."""
    ports = {}
    with rtnetlink.RouteSocket() as netlink:
        for ip in {each.local for each in resets}:
            header = struct.pack("=BB10x", rtnetlink.FAMILY[ip.version], ip.max_prefixlen)
            with contextlib.suppress(NetlinkError):  # it is unreachable
                if body := netlink.get(Message(_GETROUTE, 0, header + attribute(_RTA_DST, ip))):
                    ports[ip] = rtnetlink.parse_route(body).ifindex
    conntrack.expire_tcp(
        (*each[:4], each.timeout) for each in resets if ports.get(each.local) == each.port
    )
