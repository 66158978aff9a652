"""Makes up for the packets that a router's connection tracking misses. Runs in the router's network namespace.

Its sequence numbers are out of date after the first packets on the fast path. So it may take an idle connection for one
with unacknowledged data, which it would forget after five minutes, and it believes no reset. Sysctls correct the first.
But recent kernels use the same timeout after such a reset, so the programs note resets, and the agent ends the entries.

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
from swarm.ip import IPAddress

MAX_RESETS: Final = 65536
"""That the programs remember until the agent takes them, as in ``cache.h``."""

_ESTABLISHED: Final = str(5 * 24 * 3600)
_SYSCTLS: Final = {
    "net/netfilter/nf_conntrack_tcp_ignore_invalid_rst": "1",  # or it would not be translated
    "net/netfilter/nf_conntrack_tcp_timeout_unacknowledged": _ESTABLISHED,
    "net/netfilter/nf_conntrack_tcp_timeout_max_retrans": _ESTABLISHED,
}
_RESET: Final = struct.Struct("=16sHH2xH16sII")
_GETROUTE, _RTA_DST = 26, 1


class Reset(NamedTuple):
    """A TCP connection as its container sees it, with the indexes of the router's uplink and of the port."""

    local: IPAddress
    local_port: int
    peer: IPAddress
    peer_port: int
    router: int
    port: int


def tolerate_gaps() -> None:
    """Set the sysctls; raises HostError before Linux 5.14."""
    with IpSysctls() as sysctls:
        for path, value in _SYSCTLS.items():
            if sysctls.read(path) != value:
                sysctls.write(path, value)


def take(resets: int) -> list[Reset]:
    """Empty the map with this descriptor, and return what it had; in any namespace."""
    found = []
    for key in libbpf.take_keys(resets, _RESET.size, MAX_RESETS):
        local, local_port, peer_port, version, peer, router, port = _RESET.unpack(key)
        near, far = (ip_address(each[:4] if version == 4 else each) for each in (local, peer))
        found.append(
            Reset(near, socket.ntohs(local_port), far, socket.ntohs(peer_port), router, port)
        )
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
    conntrack.expire_tcp(each[:4] for each in resets if ports.get(each.local) == each.port)
