"""nftables expressions that match tunnel packets and the ICMP errors that quote them.

``@th,OFFSET,LENGTH`` selects bits from the start of the UDP or ICMP header.

Every tunnel packet passes many rules, and so does each of its encrypted segments. A rule therefore
begins with the match that rejects most of them. Raw matches of one or two aligned bytes are the
cheapest: ``udp dport`` takes two comparisons, and a set lookup several times as long.

Source: RFC 7348 (VXLAN), RFC 3948 (ESP in UDP), RFC 792 and RFC 4443 (ICMP).
"""

from __future__ import annotations

from typing import Final, NamedTuple

IP: Final = {4: "ip", 6: "ip6"}
"""The nftables keyword for each IP version."""
VNI: Final = "@th,96,24"
HAS_VNI: Final = "@th,64,8 & 0x08 != 0"
"""Matches VXLAN's I flag, without which the kernel refuses a packet."""
IS_ESP_IN_UDP: Final = "@th,64,8 0x80"
"""Matches the first byte of our SPIs, which is in the place of VXLAN's flags."""


class IcmpError(NamedTuple):
    """Expressions for the ICMP errors of one IP version, and for the packet that they quote.

    Attributes:
        any_error: matches every ICMP type that quotes a packet.
        not_about_mtu: excludes the error that path MTU discovery depends on.
        protocol_offset: position of the quoted IP protocol number, in bytes.
        udp_offset: position of the quoted UDP header, in bytes. Tunnels use no IP options.
    """

    any_error: str
    not_about_mtu: str
    protocol_offset: int
    udp_offset: int

    def about_port(self, port: int) -> str:
        """Return a match for errors that quote a UDP datagram sent to ``port``."""
        is_udp = f"@th,{8 * self.protocol_offset},8 17"
        return f"{self._quoted(offset=2, size=2)} {port} {self.any_error} {is_udp}"

    @property
    def quoted_source_port(self) -> str:
        return self._quoted(offset=0, size=2)

    @property
    def quoted_vni(self) -> str:
        return self._quoted(offset=12, size=3)

    def _quoted(self, *, offset: int, size: int) -> str:
        return f"@th,{8 * (self.udp_offset + offset)},{8 * size}"


ICMP_ERRORS: Final = {
    4: IcmpError(
        any_error=(
            "icmp type { destination-unreachable, redirect, time-exceeded, parameter-problem }"
        ),
        not_about_mtu="@th,0,16 != 0x0304",  # type 3, code 4: fragmentation needed
        protocol_offset=8 + 9,
        udp_offset=8 + 20,
    ),
    6: IcmpError(
        any_error="icmpv6 type < 128",
        not_about_mtu="icmpv6 type != packet-too-big",
        protocol_offset=8 + 6,
        udp_offset=8 + 40,
    ),
}
