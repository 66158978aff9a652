"""nftables expressions that match tunnel packets and the ICMP errors that quote them.

``@th,OFFSET,LENGTH`` selects bits from the start of the UDP or ICMP header.

Every tunnel packet passes many rules, and so does each of its encrypted segments. A rule therefore
begins with the match that rejects most of them. The kernel evaluates only these inline: loads of
1, 2 or 4 aligned bytes, masks of 4 bytes, and tests for equality. Anything else costs more, and a
set lookup several times as much. ``udp dport`` is two matches: the protocol and ``th dport``.

Source: RFC 7348 (VXLAN), RFC 3948 (ESP in UDP), RFC 792 and RFC 4443 (ICMP).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

SCTP_HEARTBEAT: Final = "meta l4proto sctp @th,96,8 4"
"""Matches the SCTP packets that begin with a heartbeat. ``sctp chunk`` would need Linux 5.14."""
SCTP_COOKIE: Final = "meta l4proto sctp @th,96,8 10-11"
"""Matches the last packet that either side sends in an SCTP handshake."""

IP: Final = {4: "ip", 6: "ip6"}
"""The nftables keyword for each IP version."""
VNI: Final = "@th,96,24"
VNI_SET: Final = "typeof esp spi"
"""The type of a set of VNIs: 32 bits in network order. nft 1.0.2 cannot print ``typeof @th``."""
VNI_IN: Final = "@th,88,32 & 0xffffff =="
"""Looks a packet's VNI up in the :data:`VNI_SET` that follows."""
HAS_VNI: Final = "@th,64,32 & 0x08000000 != 0"
"""Matches VXLAN's I flag, without which the kernel refuses a packet."""
IS_ESP_IN_UDP: Final = "@th,64,8 0x80"
"""Matches the first byte of our SPIs, which is in the place of VXLAN's flags."""

FROM_SYSTEM_PORT: Final = "@th,0,32 & 0xfc000000 == 0"
"""Matches a source port below 1024, from which no tunnel sends."""


def any_vni(vnis: Iterable[int]) -> str:
    """Return a match for these VNIs. It is cheaper than a lookup of :data:`VNI`."""
    words = ", ".join(f"{vni << 8:#x}" for vni in sorted(vnis))
    return f"@th,96,32 & 0xffffff00 == {{ {words} }}"


class IcmpError(NamedTuple):
    """Expressions for the ICMP errors of one IP version, and for the packet that they quote.

    Attributes:
        any_error: matches every ICMP type that quotes a packet.
        too_big: matches the error that path MTU discovery depends on.
        protocol_offset: position of the quoted IP protocol number, in bytes.
        udp_offset: position of the quoted UDP header, in bytes. Tunnels use no IP options.
    """

    any_error: str
    too_big: str
    protocol_offset: int
    udp_offset: int

    def about_port(self, port: int) -> str:
        """Return a match for errors that quote a UDP datagram sent to ``port``."""
        return f"{self._quoted(offset=2, size=2)} {port} {self.any_error} {self.about_protocol(17)}"

    def about_esp_in_udp(self, port: int) -> str:
        """Return a match for a quoted UDP datagram that is sent from ``port``, as VXLAN is not."""
        return f"{self.about_protocol(17)} {self._quoted(offset=0, size=2)} {port}"

    def about_protocol(self, number: int) -> str:
        """Return a match for a quoted packet of an IP protocol."""
        return f"@th,{8 * self.protocol_offset},8 {number}"

    def _quoted(self, *, offset: int, size: int) -> str:
        return f"@th,{8 * (self.udp_offset + offset)},{8 * size}"


ICMP_ERRORS: Final = {
    4: IcmpError(
        any_error=(
            "icmp type { destination-unreachable, redirect, time-exceeded, parameter-problem }"
        ),
        too_big="meta l4proto icmp @th,0,16 0x0304",  # type 3, code 4: fragmentation needed
        protocol_offset=8 + 9,
        udp_offset=8 + 20,
    ),
    6: IcmpError(
        any_error="icmpv6 type < 128",
        too_big="icmpv6 type packet-too-big",
        protocol_offset=8 + 6,
        udp_offset=8 + 40,
    ),
}
