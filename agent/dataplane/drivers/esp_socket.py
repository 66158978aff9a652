"""Creates the socket through which the kernel receives ESP in UDP, in the IPsec namespace.

VXLAN owns the data path port, so the host changes the packets' port on their way in. The kernel
decrypts only while a process holds the socket open. Nothing is ever read from it.

Source: Linux ``include/uapi/linux/{udp,sockios}.h``; RFC 3948.
"""

from __future__ import annotations

import fcntl
import os
import socket
from typing import Final

from agent.dataplane.names import ESP_PORT
from agent.linux.rtnetlink import FAMILY
from swarm.errors import HostError
from swarm.linux.netns import same_netns

ENCAP_ESPINUDP: Final = 2
_UDP_ENCAP: Final = 100
_UDP_NO_CHECK6_RX: Final = 102
_SIOCGSKNS: Final = 0x894C


def create(version: int) -> socket.socket:
    """Return an ESP socket in the calling thread's namespace, or raise HostError."""
    try:
        with socket.socket(FAMILY[version], socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            # A keeper that has stopped answering may still hold its predecessor.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.IPPROTO_UDP, _UDP_ENCAP, ENCAP_ESPINUDP)
            if version == 6:
                sock.setsockopt(socket.IPPROTO_UDP, _UDP_NO_CHECK6_RX, 1)
            sock.bind(("", ESP_PORT))
            return sock.dup()
    except OSError as error:
        raise HostError(
            f"cannot receive ESP inside UDP ({error}): set esp-in-udp = false in daemon.toml"
        ) from error


def fits(sock: socket.socket, version: int, netns: int) -> bool:
    """Return whether an inherited socket is for an IP version, and in the namespace ``netns``."""
    own = fcntl.ioctl(sock, _SIOCGSKNS)
    try:
        return sock.family == FAMILY[version] and same_netns(own, netns)
    finally:
        os.close(own)
