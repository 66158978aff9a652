"""Counts the ESP and VXLAN packets on the network interface of a host."""

from __future__ import annotations

import select
import socket
import struct
import threading
from collections import Counter
from dataclasses import dataclass, field
from types import TracebackType
from typing import Final, Self

from swarm.contract import VXLAN_PORT
from swarm.errors import HostError
from swarm.linux.netns import in_netns
from swarm.linux.userns import set_buffer
from swarmctl.lab.hosts import port_name
from swarmctl.lab.state import LabState

BUFFER_SIZE: Final = 32 << 20
SNAPSHOT_LENGTH: Final = 128
"""Number of bytes captured per frame. The Ethernet, IPv6, UDP and VXLAN headers take 70."""

_ETH_P_ALL = 3
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
_ESP = 50
_UDP = 17
_FRAGMENT = 44
_ESP_IN_UDP: Final = 0x80


@dataclass(slots=True)
class PacketCounts:
    """The totals of a packet capture.

    ``vxlan`` counts unencrypted VXLAN packets by VNI, and ``spis`` holds the SPIs seen in ESP
    packets.
    """

    esp: int = 0
    vxlan: Counter[int] = field(default_factory=Counter)
    fragments: int = 0
    spis: set[int] = field(default_factory=set)

    def add(self, frame: bytes, vxlan_port: int) -> None:
        """Classify an Ethernet frame, which may be truncated, and add it to the totals."""
        if len(frame) < 34:
            return
        (ethertype,) = struct.unpack_from("!H", frame, 12)
        if ethertype == 0x0800:  # IPv4
            header_size = (frame[14] & 15) * 4
            protocol = frame[23]
            payload = frame[14 + header_size :]
            (flags_and_offset,) = struct.unpack_from("!H", frame, 20)
            if flags_and_offset & 0x3FFF:  # "more fragments", or a non-zero offset
                protocol = _FRAGMENT
        elif ethertype == 0x86DD:  # IPv6
            protocol = frame[20]
            payload = frame[54:]
        else:
            return
        if protocol == _FRAGMENT:
            self.fragments += 1
        elif protocol == _ESP and len(payload) >= 4:
            self.esp += 1
            self.spis.add(int.from_bytes(payload[:4], "big"))
        elif (
            protocol == _UDP
            and len(payload) >= 16
            and payload[2:4] == vxlan_port.to_bytes(2, "big")
        ):
            if payload[8] != _ESP_IN_UDP:
                self.vxlan[int.from_bytes(payload[12:15], "big")] += 1
            else:
                self.esp += 1
                self.spis.add(int.from_bytes(payload[8:12], "big"))


class Capture:
    """Counts the packets from and to a host while the ``with`` block runs."""

    def __init__(self, lab: LabState, host: str, vxlan_port: int = VXLAN_PORT) -> None:
        self._netns = lab.underlay_netns
        self._interface = port_name(host)
        self._vxlan_port = vxlan_port
        self._started = threading.Event()
        self._stop = threading.Event()
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.counts = PacketCounts()

    def __enter__(self) -> Self:
        self._thread.start()
        self._started.wait()
        self._raise_error()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stop.set()
        self._thread.join()
        if kind is None:
            self._raise_error()

    def _raise_error(self) -> None:
        if self._error is not None:
            raise HostError(f"the packet capture on {self._interface} failed: {self._error}")

    def _run(self) -> None:
        try:
            with in_netns(self._netns):
                receiver = socket.socket(
                    socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL)
                )
            with receiver:
                set_buffer(receiver, socket.SO_RCVBUF, BUFFER_SIZE)
                receiver.bind((self._interface, 0))
                self._started.set()
                self._read(receiver)
        except (OSError, HostError) as error:
            self._error = error
        finally:
            self._started.set()

    def _read(self, receiver: socket.socket) -> None:
        while select.select([receiver], [], [], 0.05)[0] or not self._stop.is_set():
            while select.select([receiver], [], [], 0)[0]:
                self.counts.add(receiver.recv(SNAPSHOT_LENGTH), self._vxlan_port)
        _, dropped = struct.unpack("=II", receiver.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))
        if dropped:
            raise HostError(f"{dropped} frames were dropped")
