"""Searches everything that hosts send for the plain text of encrypted networks.

Frames are searched as bytes, so a packet is also found when another protocol quotes or wraps it.
A wiretap runs until the end of its test, when ``conftest.py`` checks it.
"""

from __future__ import annotations

import mmap
import re
import socket
import struct
from ipaddress import ip_address

from support.namespaces import wire

from swarm.linux.netns import in_netns

SLOT_SIZE = 512
"""Bytes per recorded frame. That covers several nested headers and the start of the payload."""
SLOTS_PER_DEVICE = 1 << 14
SLOTS_PER_NAMESPACE = 1 << 17
_BLOCK_SIZE = 1 << 16
_SLOT_HEADER = struct.Struct("LIIH")  # tpacket_hdr: status, length, recorded length, frame offset
_ETH_P_ALL = 3
_SOL_PACKET = 263
_PACKET_RX_RING = 5
_PACKET_STATISTICS = 6
_PACKET_IGNORE_OUTGOING = 23

_active = []


class Wiretap:
    """Records the frames that arrive on some devices of a namespace, by default on all.

    With ``outgoing``, it also records the frames that leave through them.
    """

    def __init__(self, netns, *devices, outgoing=False):
        self._patterns = set()
        with in_netns(netns):
            self._rings = [_Ring(device, outgoing) for device in devices or [None]]
        _active.append(self)

    def forbid(self, data):
        self._patterns.add(re.escape(data))

    def forbid_subnet(self, address):
        """Forbid IPv4 headers with both addresses in the /24 of ``address``."""
        prefix = re.escape(ip_address(address).packed[:3])
        self._patterns.add(prefix + b"." + prefix)

    def forbid_network(self, network):
        for subnet in network.subnets:
            if subnet.vni is not None:
                self.forbid(wire.vxlan(subnet.vni, b""))
                self.forbid_subnet(subnet.gateway)

    def take_leaks(self):
        """Return the frames with forbidden content that were recorded since the last call."""
        forbidden = re.compile(b"|".join(self._patterns), re.DOTALL)
        leaks = []
        for ring in self._rings:
            leaks += filter(forbidden.search, ring.take())
        return leaks

    def close(self):
        _active.remove(self)
        for ring in self._rings:
            ring.close()


def check_all():
    """Close all wiretaps, and fail if any has recorded plain text."""
    try:
        for tap in _active:
            leaks = tap.take_leaks()
            assert not leaks, f"{len(leaks)} frames show plain text: {leaks[0][:160].hex()}"
    finally:
        while _active:
            _active[-1].close()


class _Ring:
    """A packet ring buffer, into which the kernel copies each frame as it passes.

    A frame in an ordinary socket's queue shares memory with the packet, which the receiving host
    may then decrypt in place. That would look like a leak.
    """

    def __init__(self, device, outgoing):
        self._slots = SLOTS_PER_DEVICE if device else SLOTS_PER_NAMESPACE
        self._next = 0
        size = self._slots * SLOT_SIZE
        layout = struct.pack("4I", _BLOCK_SIZE, size // _BLOCK_SIZE, SLOT_SIZE, self._slots)
        protocol = 0 if device else socket.htons(_ETH_P_ALL)
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, protocol)
        self._socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, not outgoing)
        self._socket.setsockopt(_SOL_PACKET, _PACKET_RX_RING, layout)
        self._memory = mmap.mmap(self._socket.fileno(), size)
        if device:
            self._socket.bind((device, _ETH_P_ALL))

    def take(self):
        """Yield the frames that were recorded since the last call."""
        statistics = self._socket.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
        _, dropped = struct.unpack("=II", statistics)
        assert not dropped, f"the wiretap has missed {dropped} frames"
        while self._next < self._slots:
            slot = self._next * SLOT_SIZE
            is_filled, _, length, offset = _SLOT_HEADER.unpack_from(self._memory, slot)
            if not is_filled:
                return
            self._next += 1
            yield self._memory[slot + offset : slot + offset + length]

    def close(self):
        self._memory.close()
        self._socket.close()
