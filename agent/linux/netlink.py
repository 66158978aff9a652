"""Netlink: message framing, attributes and a socket, for every family that the project uses.

Messages: :mod:`agent.linux.rtnetlink` (links, addresses, routes, neighbours),
:mod:`agent.linux.conntrack` and :mod:`agent.dataplane.drivers.xfrm` (IPsec).

The agent does not use pyroute2, which has no IPsec API and builds a Python object for every
attribute (decision 0007 in ``docs/decisions``).

Source: Linux ``include/uapi/linux/netlink.h``. Integers are in host byte order.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
import time
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple, Self

from swarm.errors import HostError, WireError
from swarm.linux.userns import set_buffer

NETLINK_ROUTE: Final = 0
NETLINK_XFRM: Final = 6
NETLINK_NETFILTER: Final = 12

NLM_F_REQUEST = 0x1
NLM_F_ACK = 0x4
NLM_F_DUMP_INTR = 0x10
NLM_F_REPLACE = 0x100
NLM_F_EXCL = 0x200
NLM_F_CREATE = 0x400
NLM_F_APPEND = 0x800
NLM_F_DUMP = 0x300
CREATE: Final = NLM_F_CREATE | NLM_F_EXCL
CREATE_OR_REPLACE: Final = NLM_F_CREATE | NLM_F_REPLACE

DATAGRAM: Final = 1 << 16
"""Size of a netlink read in bytes. The kernel never sends a larger datagram."""

OWN_PORTS: Final = 0x6F760000
"""The upper 16 bits of our netlink port ids, which identify our changes in notifications."""
OWN_FDB_STATE: Final = 0x82
"""The state that identifies our VXLAN forwarding entries in notifications.

These notifications have no port id. The value is NUD_PERMANENT plus NUD_REACHABLE, which has no
effect.
"""

_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_NLA_F_NESTED: Final = 0x8000
_NLMSGERR_ATTR_MSG: Final = 1
_NLM_F_ACK_TLVS: Final = 0x200
SOL_NETLINK = 270
_NETLINK_CAP_ACK = 10
_NETLINK_EXT_ACK = 11

_BATCH: Final = 256
"""Maximum number of requests per send, chosen so that all errors fit the receive buffer."""
_RECEIVE_BUFFER: Final = 4 << 20
_TIMEOUT: Final = 10.0
"""Socket timeout in seconds. The kernel replies synchronously, so it only guards against bugs."""
DUMP_ATTEMPTS: Final = 10
"""Maximum number of attempts at a netlink dump that concurrent changes keep interrupting."""
_DUMP_PAUSE: Final = 0.001
"""Initial delay before retrying an interrupted dump, in seconds.

It doubles each time, so that a burst of changes can end.
"""

_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_U32 = struct.Struct("=I")

NOT_FOUND: Final = frozenset(
    {errno.ENOENT, errno.ESRCH, errno.ENODEV, errno.EADDRNOTAVAIL, errno.ENXIO}
)
"""The errno values that mean that the object of a request does not exist."""


class Message(NamedTuple):
    """A netlink request.

    Attributes:
        kind: message type.
        flags: flags to set in addition to NLM_F_REQUEST and NLM_F_ACK.
        body: the family's header and the attributes.
        accepted: errors that count as success, such as NOT_FOUND for a deletion.
    """

    kind: int
    flags: int
    body: bytes
    accepted: frozenset[int] = frozenset()


class NetlinkError(HostError):
    """The kernel rejected a request.

    Attributes:
        number: its errno.
        position: index of the request in its batch.
    """

    def __init__(self, text: str, number: int = 0, position: int = 0) -> None:
        super().__init__(text)
        self.number = number
        self.position = position


# --- attributes ------------------------------------------------------------------------------


def attribute(kind: int, value: bytes | int | str | IPv4Address | IPv6Address) -> bytes:
    """Encode a netlink attribute.

    An int takes 32 bits, a str is NUL-terminated, and an address takes 4 or 16 bytes.
    """
    if isinstance(value, bytes):
        payload = value
    elif isinstance(value, int):
        payload = _U32.pack(value)
    elif isinstance(value, str):
        payload = value.encode() + b"\0"
    else:
        payload = value.packed
    length = len(payload) + 4
    return _ATTRIBUTE.pack(length, kind) + payload + b"\0" * (-length & 3)


def nested(kind: int, *attributes: bytes) -> bytes:
    """Encode a netlink attribute that contains other attributes."""
    return attribute(kind | _NLA_F_NESTED, b"".join(attributes))


def attributes(data: bytes, offset: int = 0) -> dict[int, bytes]:
    """Decode the netlink attributes starting at ``offset``. The last of each type wins.

    Raises:
        WireError: one is longer than the data.
    """
    attrs: dict[int, bytes] = {}
    size = len(data)
    while offset + 4 <= size:
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if length < 4 or offset + length > size:
            raise WireError("netlink attribute longer than its message")
        attrs[kind & 0x3FFF] = data[offset + 4 : offset + length]
        offset += (length + 3) & ~3
    return attrs


def to_int(raw: bytes | None) -> int:
    """Decode a 32-bit attribute; 0 if it is missing."""
    return int.from_bytes((raw or b"")[:4], sys.byteorder)


def to_text(raw: bytes | None) -> str:
    """Decode a string attribute; empty if it is missing."""
    return (raw or b"").rstrip(b"\0").decode(errors="replace")


# --- messages --------------------------------------------------------------------------------


def pack(message: Message, sequence: int, flags: int = NLM_F_REQUEST | NLM_F_ACK) -> bytes:
    """Encode a request for the socket."""
    header = _HEADER.pack(16 + len(message.body), message.kind, flags | message.flags, sequence, 0)
    return header + message.body


def split(data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield (type, flags, sequence, body) of each message in a datagram.

    Raises:
        WireError: a message is longer than the datagram.
    """
    offset = 0
    while offset + 16 <= len(data):
        length, kind, flags, sequence, _ = _HEADER.unpack_from(data, offset)
        if length < 16 or offset + length > len(data):
            raise WireError("netlink message longer than its datagram")
        yield kind, flags, sequence, data[offset + 16 : offset + length]
        offset += (length + 3) & ~3


def _error(kind: int, flags: int, body: bytes) -> tuple[int, str]:
    """Decode the body of NLMSG_ERROR or NLMSG_DONE; errno 0 is success."""
    number = max(0, -int.from_bytes(body[:4], sys.byteorder, signed=True))
    if number == 0:
        return 0, ""
    text = os.strerror(number)
    # NLMSG_ERROR has the request's header (alone, because of NETLINK_CAP_ACK) between errno and
    # attributes.
    offset = 20 if kind == _NLMSG_ERROR else 4
    attrs = attributes(body, offset) if flags & _NLM_F_ACK_TLVS else {}
    if explanation := to_text(attrs.get(_NLMSGERR_ATTR_MSG)):
        text += f": {explanation}"
    return number, text


# --- socket ----------------------------------------------------------------------------------


class NetlinkSocket:
    """A netlink socket of the network namespace in which it was created.

    Opening one takes 10 us.

    Raises:
        OSError: the kernel lacks the protocol, or the process lacks the privilege.
    """

    def __init__(self, protocol: int = NETLINK_ROUTE) -> None:
        self._socket = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol
        )
        self._socket.setsockopt(SOL_NETLINK, _NETLINK_CAP_ACK, 1)
        self._socket.setsockopt(SOL_NETLINK, _NETLINK_EXT_ACK, 1)
        set_buffer(self._socket, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        self._socket.settimeout(_TIMEOUT)
        try:
            self._socket.bind((OWN_PORTS | self._socket.fileno() & 0xFFFF, 0))
        except OSError:  # the id is in use
            self._socket.bind((0, 0))
        self._sequence = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def request(self, *messages: Message) -> None:
        """Send requests in order and raise the first failure.

        The kernel also executes the requests after a failed one.

        Raises:
            NetlinkError: a request was rejected.
        """
        for position, (number, text) in enumerate(self.results(messages)):
            if number and number not in messages[position].accepted:
                raise NetlinkError(text, number, position)

    def results(self, messages: Sequence[Message]) -> list[tuple[int, str]]:
        """Send requests in order and return (errno, explanation) for each; 0 is success."""
        results: list[tuple[int, str]] = []
        for start in range(0, len(messages), _BATCH):
            batch = messages[start : start + _BATCH]
            first = self._sequence + 1
            self._sequence += len(batch)
            # The kernel always reports errors, and it works in order: an acknowledgement of the
            # last request means that it is done with all of them.
            packed = [
                pack(message, first + i, NLM_F_REQUEST) for i, message in enumerate(batch[:-1])
            ]
            packed.append(pack(batch[-1], self._sequence))
            self._socket.send(b"".join(packed))
            answers: dict[int, tuple[int, str]] = {}
            while self._sequence not in answers:
                for kind, flags, sequence, body in split(self._socket.recv(DATAGRAM)):
                    if kind == _NLMSG_ERROR and first <= sequence <= self._sequence:
                        answers[sequence] = _error(kind, flags, body)
            results += [answers.get(first + i, (0, "")) for i in range(len(batch))]
        return results

    def transact(self, begin: Message, messages: Sequence[Message], end: Message) -> None:
        """Send a netfilter batch, which the kernel executes completely or not at all.

        Raises:
            NetlinkError: the batch was rejected.
        """
        first = self._sequence + 1
        last = first + len(messages)
        self._sequence = last + 1
        packed = []
        for sequence, message in enumerate((begin, *messages, end), first):
            acknowledge = NLM_F_ACK if sequence == last else 0
            packed.append(pack(message, sequence, NLM_F_REQUEST | acknowledge))
        self._socket.send(b"".join(packed))
        while True:  # Any error precedes the acknowledgement.
            for kind, flags, sequence, body in split(self._socket.recv(DATAGRAM)):
                if kind != _NLMSG_ERROR or sequence < first:
                    continue
                number, text = _error(kind, flags, body)
                if number:
                    raise NetlinkError(text, number)
                if sequence == last:
                    return

    def get(self, message: Message) -> bytes | None:
        """Request one object, and return the reply's body, or None if it does not exist.

        Raises:
            NetlinkError: the kernel rejected the request.
        """
        self._send(message)
        while True:
            for kind, flags, sequence, body in split(self._socket.recv(DATAGRAM)):
                if sequence != self._sequence:
                    continue
                if kind != _NLMSG_ERROR:
                    return body
                number, text = _error(kind, flags, body)
                if number in NOT_FOUND:
                    return None
                raise NetlinkError(text, number)

    def dump(self, message: Message) -> list[bytes]:
        """Return the bodies of all answers to a dump request.

        A dump that the kernel marks as inconsistent, because of a concurrent change, is repeated.

        Raises:
            NetlinkError: the kernel rejected the request, or interrupted it :data:`DUMP_ATTEMPTS`
                times.
        """
        for attempt in range(DUMP_ATTEMPTS):
            if attempt:
                time.sleep(_DUMP_PAUSE * 2 ** (attempt - 1))
            bodies, consistent = self._dump(message)
            if consistent:
                return bodies
        raise NetlinkError(
            "the network configuration kept changing while it was being read: try again",
            errno.EINTR,
        )

    def _dump(self, message: Message) -> tuple[list[bytes], bool]:
        self._send(message._replace(flags=message.flags | NLM_F_DUMP))
        bodies: list[bytes] = []
        consistent = True
        while True:
            for kind, flags, sequence, body in split(self._socket.recv(DATAGRAM)):
                if sequence != self._sequence:
                    continue
                consistent = consistent and not flags & NLM_F_DUMP_INTR
                if kind in {_NLMSG_DONE, _NLMSG_ERROR}:
                    number, text = _error(kind, flags, body)
                    if number:
                        raise NetlinkError(text, number)
                    return bodies, consistent
                bodies.append(body)

    def _send(self, message: Message) -> None:
        self._sequence += 1
        self._socket.send(pack(message, self._sequence, NLM_F_REQUEST))
