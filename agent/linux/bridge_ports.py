"""Counts the ports and addresses of a Linux bridge, without listing the host's links.

Source: Linux ``net/bridge/br_ioctl.c``.
"""

from __future__ import annotations

import array
import errno
import fcntl
import socket
import struct
from typing import Final

MAX_PORTS: Final = 1023
"""The number of ports that a bridge can have. The kernel numbers them from 1."""

_SIOCDEVPRIVATE: Final = 0x89F0
_SIOCGIFNETMASK: Final = 0x891B
_GET_PORT_LIST: Final = 7
_IFREQ: Final = struct.Struct("16sP16x")
_NETMASK: Final = struct.Struct("!20xI")


def count_ports(bridge: str) -> int:
    """Return the number of a bridge's ports, or 0 if there is no such bridge. This call blocks."""
    indexes = array.array("i", [0]) * (MAX_PORTS + 1)
    arguments = array.array("L", [_GET_PORT_LIST, *indexes.buffer_info(), 0])
    request = _IFREQ.pack(bridge.encode(), arguments.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            fcntl.ioctl(sock, _SIOCDEVPRIVATE, request)
        except OSError as error:
            if error.errno not in {errno.ENODEV, errno.EOPNOTSUPP}:
                raise
    return len(indexes) - indexes.count(0)


def prefix_length(bridge: str) -> int | None:
    """Return the length of a bridge's IPv4 prefix, or None if it has none. This call blocks."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            answer = fcntl.ioctl(sock, _SIOCGIFNETMASK, _IFREQ.pack(bridge.encode(), 0))
        except OSError as error:
            if error.errno not in {errno.ENODEV, errno.EADDRNOTAVAIL}:
                raise
            return None
    netmask: int = _NETMASK.unpack_from(answer)[0]
    return netmask.bit_count()
