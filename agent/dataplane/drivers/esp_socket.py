"""The UDP socket through which the kernel receives ESP, because VXLAN owns the data path's port.

The kernel decrypts only while some process holds it open. Nothing is ever read from it.

Source: Linux ``include/uapi/linux/udp.h``; RFC 3948.
"""

from __future__ import annotations

import errno
import socket
from typing import Final

from agent.linux.rtnetlink import FAMILY
from swarm.errors import HostError
from swarm.util.ip import IPAddress

PORTS: Final = range(61400, 61440)
"""The socket takes the first free one. They are not ephemeral ports, and never on the wire."""

ENCAP_ESPINUDP: Final = 2
_UDP_ENCAP, _IP_FREEBIND = 100, 15


def create(address: IPAddress) -> socket.socket:
    """Return a socket on the tunnel address, which may be absent for now. Raises HostError."""
    try:
        with socket.socket(FAMILY[address.version], socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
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
