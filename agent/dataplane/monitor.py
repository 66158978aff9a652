"""Notices at once when somebody removes our rules on the host.

Reloading a firewall often flushes the tables of all programs, and restarting another IPsec program its policies.
The other layer of protection holds meanwhile (:mod:`agent.dataplane.encryption`), but may stop the traffic. The
kernel's notifications keep that time short.
"""

from __future__ import annotations

import contextlib
import errno
import socket
from typing import Final

from agent.dataplane import firewalld, xfrm
from agent.dataplane.names import IPSEC_TABLE, TUNNEL_TABLE
from swarm.linux.netlink import DATAGRAM, NETLINK_NETFILTER, NETLINK_XFRM, split

_GROUPS: Final = {
    NETLINK_NETFILTER: 1 << 6,  # linux/netfilter/nfnetlink.h: NFNLGRP_NFTABLES
    NETLINK_XFRM: 1 << 2 | 1 << 3,  # linux/xfrm.h: XFRMNLGRP_SA, XFRMNLGRP_POLICY
}
_NAMES: Final = tuple(map(str.encode, (IPSEC_TABLE, TUNNEL_TABLE, *firewalld.ZONE_CHAINS)))
_REMOVALS: Final = frozenset({xfrm.DELSA, xfrm.DELPOLICY, xfrm.FLUSHSA, xfrm.FLUSHPOLICY})


def concerns_our_rules(protocol: int, data: bytes) -> bool:
    """Tell whether notifications may be about a removal of something of ours.

    Our own changes look the same; the check that follows then finds nothing to do.
    """
    if protocol == NETLINK_NETFILTER:
        return any(name in data for name in _NAMES)
    return any(kind in _REMOVALS for kind, *_ in split(data))


class Monitor:
    """Notification sockets of the network namespace in which it was created."""

    def __init__(self) -> None:
        self.sockets: list[socket.socket] = []
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        for protocol, groups in _GROUPS.items():
            with contextlib.suppress(OSError):  # the kernel lacks it, so nobody can remove it
                sock = socket.socket(socket.AF_NETLINK, kind, protocol)
                self.sockets.append(sock)
                sock.bind((0, groups))

    def close(self) -> None:
        while self.sockets:
            self.sockets.pop().close()


def read_notifications(sock: socket.socket) -> bool:
    """Read everything that a socket has received; tell whether it concerns our rules."""
    found = False
    while True:
        try:
            found = concerns_our_rules(sock.proto, sock.recv(DATAGRAM)) or found
        except BlockingIOError:
            return found
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                return True
            found = True  # notifications were lost
