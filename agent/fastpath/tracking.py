"""Compensates for the packets that bypass a router's connection tracking.

Runs in the router's network namespace.

Conntrack's sequence numbers become outdated once packets take the fast path. It may then treat an
idle connection as having unacknowledged data and drop it after five minutes, and it considers every
reset invalid. Sysctls therefore stop it from shortening any timeout. Instead, the BPF programs
record resets and unanswered data, and the agent gives these entries the timeouts that the kernel
would have used.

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
from agent.linux.rtnetlink import GETROUTE, RTA_DST
from agent.linux.sysctl import IpSysctls
from swarm.util.ip import IPAddress

MAX_RESETS: Final = 65536
"""Capacity of the BPF map of TCP resets. It must match ``cache.h``."""
RESETS_PER_STEP: Final = 2048
"""Maximum number of TCP resets processed in one batch.

A batch runs at least every second. The limit is needed because external clients can cause many.
"""

_ESTABLISHED: Final = str(5 * 24 * 3600)
UNANSWERED_TIMEOUT: Final = 300
"""Conntrack timeout in seconds for unanswered data, the kernel's default for ``_TIMEOUTS``."""
_TIMEOUTS: Final = (
    "net/netfilter/nf_conntrack_tcp_timeout_unacknowledged",
    "net/netfilter/nf_conntrack_tcp_timeout_max_retrans",
)
_SYSCTLS: Final = {
    "net/netfilter/nf_conntrack_tcp_ignore_invalid_rst": "1",  # or it would not be translated
    **dict.fromkeys(_TIMEOUTS, _ESTABLISHED),
}
_RESET: Final = struct.Struct("=16sHH2xH16sII")


class Reset(NamedTuple):
    """A TCP connection that was reset or left unanswered, as seen on a router's port.

    ``router`` and ``port`` are the interface indexes of the uplink and the port. ``timeout`` is the
    remaining lifetime for its conntrack entry, in seconds.
    """

    local: IPAddress
    local_port: int
    peer: IPAddress
    peer_port: int
    router: int
    port: int
    timeout: int


def tolerate_gaps() -> None:
    """Configure conntrack to tolerate missed packets. Raises HostError before Linux 5.14."""
    with IpSysctls() as sysctls:
        for path, value in _SYSCTLS.items():
            if sysctls.read(path) != value:
                sysctls.write(path, value)


def restore_timeouts() -> None:
    """Restore the default conntrack timeouts after a router's fast path has been removed."""
    conntrack.forget_unacknowledged()  # these flags are outdated
    with IpSysctls() as sysctls:
        for path in _TIMEOUTS:
            sysctls.write(path, str(UNANSWERED_TIMEOUT))


def take(resets: int) -> list[Reset]:
    """Remove and return a batch of entries from the BPF map of resets. Works in any namespace."""
    batch = []
    for key, (unanswered,) in libbpf.take(resets, _RESET.size, 1, RESETS_PER_STEP).items():
        local, local_port, peer_port, version, peer, router, port = _RESET.unpack(key)
        size = 4 if version == 4 else 16
        reset = Reset(
            local=ip_address(local[:size]),
            local_port=socket.ntohs(local_port),
            peer=ip_address(peer[:size]),
            peer_port=socket.ntohs(peer_port),
            router=router,
            port=port,
            timeout=UNANSWERED_TIMEOUT if unanswered else conntrack.RESET_TIMEOUT,
        )
        batch.append(reset)
    return batch


def expire(resets: Collection[Reset]) -> None:
    """Shorten the conntrack timeouts of ``resets``, ignoring any with a forged address."""
    ports = {}
    with rtnetlink.RouteSocket() as netlink:
        for ip in {reset.local for reset in resets}:
            header = struct.pack("=BB10x", rtnetlink.FAMILY[ip.version], ip.max_prefixlen)
            with contextlib.suppress(NetlinkError):  # it is unreachable
                if body := netlink.get(Message(GETROUTE, 0, header + attribute(RTA_DST, ip))):
                    ports[ip] = rtnetlink.parse_route(body).ifindex
    genuine = [reset for reset in resets if ports.get(reset.local) == reset.port]
    conntrack.expire_tcp(
        (reset.local, reset.local_port, reset.peer, reset.peer_port, reset.timeout)
        for reset in genuine
    )
