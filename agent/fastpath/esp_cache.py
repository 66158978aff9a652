"""Attaches the programs of ``esp.c``, with which ESP skips the host's stack."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from agent.fastpath import libbpf, tc, underlay
from agent.fastpath.loader import ONLY
from agent.linux.rtnetlink import Link, RouteSocket

OBJECT: Final = "esp.o"

_PRIORITY: Final = tc.PRIORITY - 1
_PLACES: Final = underlay.places("esp_to_wire", "esp_from_wire", _PRIORITY)
_SETTINGS: Final = struct.Struct("=II4s")
_PORTS: Final = struct.Struct("!HH")
_ETHERNET_HEADER: Final = 14


class IpsecEntrance(NamedTuple):
    """The host's end of the link to the IPsec namespace, and the port of the ESP socket there."""

    link: int
    socket_port: int


class EspCache:
    """Keeps the programs on the underlay and on the link. Use it in the host's namespace.

    A new agent replaces its predecessor's programs, which costs each association one packet on the
    ordinary path.

    Args:
        port: UDP port of the data path.

    Attributes:
        content: the object file. Without it, the programs are removed.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self.content = b""
        self._programs: libbpf.Programs | None = None
        self._attached: int | None = None  # the underlay's index; None until it has been searched

    def put(self, entrance: IpsecEntrance | None, device: Link | None) -> None:
        """Attach or repair the programs, or remove them if there is no entrance or no underlay.

        Raises:
            HostError: the kernel refused.
        """
        is_wanted = bool(self.content and entrance and device)
        if self._attached == 0 and not is_wanted:
            return
        with RouteSocket() as netlink:
            if self._attached is None:
                self._attached, _ = underlay.find(netlink, _PLACES)
            if self._attached and not (is_wanted and device and device.index == self._attached):
                underlay.detach(netlink, self._attached, _PLACES)
                self._attached = 0
                self.close()
                if entrance:
                    netlink.request(tc.delete_qdisc(entrance.link))
            if is_wanted and entrance and device:
                self._attach(netlink, entrance, device)

    def _attach(self, netlink: RouteSocket, entrance: IpsecEntrance, device: Link) -> None:
        underlay.check_qdisc(netlink, device)
        programs = self._programs = self._programs or libbpf.Programs(self.content, {})
        header_size = _ETHERNET_HEADER if underlay.is_ethernet(device) else 0
        ports = _PORTS.pack(self._port, entrance.socket_port)
        settings = _SETTINGS.pack(entrance.link, header_size, ports)
        libbpf.update(programs.map("settings"), ONLY, settings)
        self._attached = device.index
        underlay.attach(netlink, device.index, programs, _PLACES)
        netlink.request(tc.add_qdisc(entrance.link))
        for name, place in (("esp_enters", tc.egress), ("esp_leaves", tc.ingress)):
            hook = place(entrance.link)
            if tc.program_id(netlink, hook) != programs.program_id(name):
                netlink.request(tc.put_filter(hook, programs.program(name)))

    def close(self) -> None:
        """Close all descriptors. Attached programs keep running."""
        if self._programs is not None:
            self._programs.close()
            self._programs = None
