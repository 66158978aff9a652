"""Reads and sets checksum offload for devices in the calling thread's network namespace.

Source: Linux ``include/uapi/linux/{sockios,ethtool}.h``.
"""

from __future__ import annotations

import array
import fcntl
import socket
import struct

_SIOCETHTOOL = 0x8946
_ETHTOOL_GTXCSUM = 0x16
_ETHTOOL_STXCSUM = 0x17
_IFREQ = struct.Struct("=16sQ16x")
_VALUE = struct.Struct("=II")


def checksum_offload(ifname: str) -> bool:
    """Return whether transmit checksum offload is on for a device, or True if it is missing."""
    try:
        return _request(ifname, _ETHTOOL_GTXCSUM, 0) != 0
    except OSError:
        return True


def set_checksum_offload(ifname: str, *, on: bool) -> None:
    """Enable or disable transmit checksum offload for a device.

    Raises:
        OSError: the kernel refused.
    """
    _request(ifname, _ETHTOOL_STXCSUM, int(on))


def _request(ifname: str, command: int, value: int) -> int:
    buffer = array.array("B", _VALUE.pack(command, value))
    request = _IFREQ.pack(ifname.encode(), buffer.buffer_info()[0])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as handle:
        fcntl.ioctl(handle, _SIOCETHTOOL, request)
    answer: int = _VALUE.unpack(buffer.tobytes())[1]
    return answer
