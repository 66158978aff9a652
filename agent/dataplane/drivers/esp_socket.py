"""Creates the socket through which the kernel receives ESP in UDP.

VXLAN owns the data path port, so nftables redirects ESP packets to this socket and drops those that
are sent to it directly. The kernel decrypts only while a process holds the socket open. Nothing is
ever read from it.

Source: Linux ``include/uapi/linux/udp.h``; RFC 3948.
"""

from __future__ import annotations

import errno
import socket
from typing import Final

from agent.linux.rtnetlink import FAMILY
from swarm.errors import HostError
from swarm.linux.libc import IP_FREEBIND
from swarm.util.ip import IPAddress

PORTS: Final = range(61400, 61440)
"""Local ports that the ESP socket tries in order. They lie above the default ephemeral range."""

ENCAP_ESPINUDP: Final = 2
_UDP_ENCAP: Final = 100


def create(address: IPAddress) -> socket.socket:
    """Return an ESP socket bound to ``address``, even if no interface has that address yet.

    Raise HostError if the kernel lacks support or all ports are taken.
    """
    try:
        with socket.socket(FAMILY[address.version], socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
            sock.setsockopt(socket.IPPROTO_UDP, _UDP_ENCAP, ENCAP_ESPINUDP)
            for port in PORTS:
                try:
                    sock.bind((str(address), port))
                    return sock.dup()
                except OSError as error:
                    if error.errno != errno.EADDRINUSE:
                        raise
    except OSError as error:
        raise HostError(
            f"cannot receive ESP inside UDP ({error}): set esp-in-udp = false in daemon.toml"
        ) from error
    raise HostError(
        f"encrypted networks need one of the local UDP ports {PORTS[0]}-{PORTS[-1]}: free one"
    )
