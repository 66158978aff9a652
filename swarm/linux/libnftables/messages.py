"""Exchanges nftables' netlink messages with the kernel, and splits them into attributes.

Source: Linux ``include/uapi/linux/netlink.h`` and ``netfilter/nf_tables.h``.
"""

from __future__ import annotations

import socket
import struct

NETLINK_NETFILTER = 12
NLMSG_ERROR = 2
NLMSG_DONE = 3
NFTABLES = 10 << 8
"""The subsystem in the upper byte of a message's type."""

HEADER = struct.Struct("=IHHII")
"""A message's length, type, flags, sequence number and port ID."""
FAMILY_OFFSET = HEADER.size
ATTRIBUTES_OFFSET = HEADER.size + 4
DATAGRAM = 1 << 17
"""Size of a read in bytes. The largest message has a little more than 64 KiB."""

FAMILIES = {"inet": 1, "ip": 2, "arp": 3, "netdev": 5, "bridge": 7, "ip6": 10}

_ATTRIBUTE = struct.Struct("=HH")
_TYPE_MASK = 0x3FFF


def exchange(kernel: socket.socket, request: bytes) -> tuple[list[list[bytes]], bytes]:
    """Send a request on a non-blocking socket, which the kernel answers before the call returns.

    Returns:
        The messages in each datagram of the reply, and the NLMSG_ERROR or NLMSG_DONE that ends it.
        The latter is empty if the reply has no such message.
    """
    kernel.send(request)
    datagrams: list[list[bytes]] = []
    while True:
        try:
            messages = _split(kernel.recv(DATAGRAM))
        except BlockingIOError:
            return datagrams, b""
        datagrams.append(messages)
        if kind(messages[-1]) in {NLMSG_ERROR, NLMSG_DONE}:
            return datagrams, messages.pop()


def _split(datagram: bytes) -> list[bytes]:
    messages = []
    offset = 0
    while offset < len(datagram):
        end = offset + (HEADER.unpack_from(datagram, offset)[0] + 3 & ~3)
        messages.append(datagram[offset:end])
        offset = end
    return messages


def kind(message: bytes) -> int:
    """Return a message's type."""
    number: int = HEADER.unpack_from(message)[1]
    return number


def table_of(message: bytes) -> tuple[int, bytes]:
    """Return the family and name of the table that an object belongs to.

    The name is the first attribute of every kind of object, including a table.
    """
    length, _ = _ATTRIBUTE.unpack_from(message, ATTRIBUTES_OFFSET)
    name = message[ATTRIBUTES_OFFSET + _ATTRIBUTE.size : ATTRIBUTES_OFFSET + length - 1]
    return message[FAMILY_OFFSET], name


def attributes(data: bytes, offset: int = 0) -> list[tuple[int, bytes]]:
    """Return the type and value of each attribute, starting at ``offset``."""
    found = []
    while offset < len(data):
        length, number = _ATTRIBUTE.unpack_from(data, offset)
        found.append((number & _TYPE_MASK, data[offset + _ATTRIBUTE.size : offset + length]))
        offset += length + 3 & ~3
    return found


def attribute(number: int, value: bytes) -> bytes:
    """Encode an attribute."""
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), number) + value + bytes(-len(value) % 4)


def with_attributes(message: bytes, encoded: bytes) -> bytes:
    """Return a copy of a message that has other attributes."""
    _, *fields = HEADER.unpack_from(message)
    header = HEADER.pack(ATTRIBUTES_OFFSET + len(encoded), *fields)
    return header + message[FAMILY_OFFSET:ATTRIBUTES_OFFSET] + encoded
