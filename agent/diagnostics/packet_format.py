"""Builds and recognises test packets. This module does no I/O.

A packet carries a *token* where address translation does not change it: in TCP's sequence number,
or at the start of a UDP or ICMP payload. The answer repeats it. All tokens of a run share their
high bits, so that a few nftables rules match them all.

Source: RFC 9293 (TCP), RFC 768 (UDP), RFC 792 and RFC 4443 (ICMP), RFC 1071 (checksum).
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from swarm.reports.packets import TOKEN_BITS
from swarm.util.ip import IPAddress

TCP: Final = 6
UDP: Final = 17
ICMP: Final = {4: 1, 6: 58}

SYN: Final = 0x02
_RST: Final = 0x04
_ACK: Final = 0x10
_WINDOW: Final = 0x6F76
"""TCP's window in test packets, which sets them apart from others with such a sequence number."""
_MSS_OPTION: Final = struct.pack("!BBH", 2, 4, 1220)
"""The option for the maximum segment size. Filters against SYN floods drop packets without it."""
_MAGIC: Final = 0x6F766472
"""The four bytes that follow the token in a payload."""
_ECHO_REQUEST: Final = {4: 8, 6: 128}
_ECHO_REPLIES: Final = {ICMP[4]: 0, ICMP[6]: 129}
_RUN_MASK: Final = 0xFFFF_FFFF >> TOKEN_BITS << TOKEN_BITS


class Identity(NamedTuple):
    """Which test packet a packet is, or answers."""

    token: int
    is_reply: bool


def run_of(token: int) -> int:
    return token & _RUN_MASK


def ip_protocol(protocol: str, version: int) -> int:
    return {"tcp": TCP, "udp": UDP, "icmp": ICMP[version]}[protocol]


def build(
    protocol: str, token: int, source: tuple[IPAddress, int], destination: tuple[IPAddress, int]
) -> bytes:
    """Return a test packet without its IP header. In ICMP, the source port is the identifier."""
    (source_ip, source_port), (destination_ip, port) = source, destination
    payload = struct.pack("!II", token, _MAGIC)
    if protocol == "tcp":
        header = struct.pack("!HHI4xBBH", source_port, port, token, 6 << 4, SYN, _WINDOW)
        rest = bytes(2) + _MSS_OPTION
    elif protocol == "udp":
        header = struct.pack("!HHH", source_port, port, 8 + len(payload))
        rest = payload
    else:
        header = bytes((_ECHO_REQUEST[source_ip.version], 0))
        rest = struct.pack("!HH", source_port, 1) + payload
    number = ip_protocol(protocol, source_ip.version)
    covered = header + rest
    if number != ICMP[4]:
        length = len(covered) + 2
        covered += source_ip.packed + destination_ip.packed + struct.pack("!HH", number, length)
    checksum = -int.from_bytes(covered) % 0xFFFF
    if protocol == "udp":
        checksum = checksum or 0xFFFF
    return header + checksum.to_bytes(2) + rest


def identify(number: int, transport: bytes) -> Identity | None:
    """Return what a packet would be if it were a test packet, given its IP protocol and payload."""
    if len(transport) < 16:
        return None
    first, second, third = struct.unpack_from("!4xIII", transport)
    if number == TCP:
        is_reply = bool(transport[13] & _ACK)
        if not transport[13] & (SYN | _RST):
            return None
        return Identity(second - 1 if is_reply else first, is_reply)
    if third != _MAGIC:
        return None
    return Identity(second, transport[0] == _ECHO_REPLIES.get(number))


def is_refusal(number: int, transport: bytes) -> bool:
    """Return whether the answer to a test packet is a TCP reset."""
    return number == TCP and bool(transport[13] & _RST)


class Matches(NamedTuple):
    """The nftables expressions that match one test packet, or all of a run."""

    tcp: str
    udp: str
    icmp: str
    """It also matches the answers."""
    tcp_reply: str

    @property
    def requests(self) -> tuple[str, ...]:
        return self.tcp, self.udp, self.icmp


def match_run(run: int) -> Matches:
    return _matches(f"& {_RUN_MASK:#x} == {run:#x}")


def match_packet(token: int) -> Matches:
    return _matches(f"== {token:#x}")


def _matches(comparison: str) -> Matches:
    payload = f"@th,64,32 {comparison} @th,96,32 {_MAGIC:#x}"
    return Matches(
        tcp=f"meta l4proto {TCP} @th,32,32 {comparison} @th,104,8 {SYN} @th,112,16 {_WINDOW}",
        udp=f"meta l4proto {UDP} {payload}",
        icmp=f"meta l4proto {{ {ICMP[4]}, {ICMP[6]} }} {payload}",
        tcp_reply=f"meta l4proto {TCP} @th,64,32 {comparison} @th,104,8 & {SYN | _RST} != 0",
    )
