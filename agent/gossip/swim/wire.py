"""The wire format of memberlist protocol 2, as used by Docker 19.03 to 29.7.

A message is a type byte and a body. The body is a msgpack map whose keys are memberlist's Go field
names, in byte order. The classes below have the same fields in snake case, so one pair of functions
(``_pack`` and ``_unpack``) converts all of them.

A datagram may wrap messages in a compound, a checksum or compression, nested in any order.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, fields
from enum import IntEnum
from functools import lru_cache
from typing import Any, Final, TypeVar

import msgpack  # type: ignore[import-untyped]

from agent.gossip.swim import lzw
from swarm.errors import WireError

MAX_DEPTH: Final = 8  # Maximum nesting depth of compound, checksum and compression wrappers.
MAX_PARTS: Final = 1024  # Maximum number of messages in a datagram, including nested ones.
MAX_DATAGRAM_SIZE: Final = 256 << 10  # Maximum size of a decompressed datagram, in bytes.
MAX_STREAM_SIZE: Final = 40 << 20  # Maximum size of a decompressed stream message, in bytes.
COMPOUND_HEADER: Final = 2
COMPOUND_PART: Final = 2
CRC_SIZE: Final = 5

_U32: Final = 0xFFFFFFFF
_LIMITS: Final = {
    "Addr": 16, "Target": 16, "SourceAddr": 16, "Port": 0xFFFF, "SourcePort": 0xFFFF, "Meta": 512,
    "Vsn": 64, "Error": 4096, "State": 3, "Nodes": 1 << 16,
    "UserStateLen": 20 << 20, "Buf": MAX_STREAM_SIZE,
}  # fmt: skip
"""The maximum value or length of message fields. The defaults are 32 bits and 255 bytes."""
_OMITTED_IF_EMPTY: Final = {"SourceAddr", "SourceNode", "SourcePort"}


class Kind(IntEnum):
    """The type of a memberlist message, which is its first byte."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESS = 9
    NACK = 11
    CRC = 12
    ERROR = 13


class MemberState(IntEnum):
    """The liveness state of a member, with the numbers used in push/pull messages."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Ping:
    """A request for an ack from ``node``. The ack goes to the source address, if one is given."""

    seq_no: int
    node: str
    source_addr: bytes = b""
    source_port: int = 0
    source_node: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class IndirectPing:
    """Asks the receiver to ping ``node`` at ``target``:``port`` for the sender."""

    seq_no: int
    target: bytes
    port: int
    node: str
    nack: bool
    source_addr: bytes = b""
    source_port: int = 0
    source_node: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ack:
    seq_no: int
    payload: None = None  # Docker never sets it.


@dataclass(frozen=True, slots=True, kw_only=True)
class Nack:
    """The reply to an indirect ping whose target did not respond in time."""

    seq_no: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspect:
    """A report that member ``from_`` suspects member ``node`` of having failed."""

    incarnation: int
    node: str
    from_: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Dead:
    """A report that ``node`` is dead. If ``from_`` equals ``node``, it has left voluntarily."""

    incarnation: int
    node: str
    from_: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Alive:
    """An announcement that member ``node`` is alive at the given address.

    Attributes:
        addr: the packed IP address, of 4 or 16 bytes.
        vsn: the minimum, maximum and current version of the protocol, then of the delegate.
    """

    incarnation: int
    node: str
    addr: bytes
    port: int
    meta: bytes
    vsn: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class PushNodeState:
    """The state of one member in a push/pull state exchange."""

    name: str
    addr: bytes
    port: int
    meta: bytes
    incarnation: int
    state: MemberState
    vsn: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class PushPull:
    """A full state exchange: a node's member list, and NetworkDB's state in ``user_state``."""

    join: bool
    nodes: tuple[PushNodeState, ...]
    user_state: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class UserMessage:
    """A NetworkDB message, which memberlist carries as an opaque payload."""

    body: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorResponse:
    """The reply to a stream request that was refused, with the reason."""

    error: str


PacketMessage = Ping | IndirectPing | Ack | Nack | Suspect | Dead | Alive | UserMessage
StreamMessage = Ping | Ack | PushPull | UserMessage | ErrorResponse


@dataclass(frozen=True, slots=True)
class _PushPullHeader:
    nodes: int
    user_state_len: int
    join: bool


@dataclass(frozen=True, slots=True)
class _UserHeader:
    user_msg_len: int


@dataclass(frozen=True, slots=True)
class _Compressed:
    algo: int
    buf: bytes


_PACKETS: Final[dict[int, type[PacketMessage]]] = {
    Kind.PING: Ping,
    Kind.INDIRECT_PING: IndirectPing,
    Kind.ACK: Ack,
    Kind.NACK: Nack,
    Kind.SUSPECT: Suspect,
    Kind.ALIVE: Alive,
    Kind.DEAD: Dead,
}
_GOSSIPED: Final = {Suspect, Alive, Dead}
_MAX_CACHED: Final = 256  # bytes
_KINDS: Final[dict[type, int]] = {
    **{message: kind for kind, message in _PACKETS.items()},
    ErrorResponse: Kind.ERROR,
}
_Message = TypeVar("_Message")

# -- bodies -------------------------------------------------------------------------------------


def _schema(message: type[Any]) -> list[tuple[str, str, str]]:
    """Return (wire name, attribute, type) for each field of a message class, in wire order."""
    return sorted(
        (field.name.title().replace("_", ""), field.name, str(field.type))
        for field in fields(message)
    )


_SCHEMAS: Final = {
    message: _schema(message)
    for message in (*_KINDS, PushNodeState, _PushPullHeader, _UserHeader, _Compressed)
}


def _pack(message: object) -> bytes:
    body = {name: getattr(message, attribute) for name, attribute, _ in _SCHEMAS[type(message)]}
    for name in _OMITTED_IF_EMPTY & body.keys():
        if not body[name]:
            del body[name]
    # The old msgpack specification: text and bytes are both "raw".
    packed: bytes = msgpack.packb(body, use_bin_type=False)
    return packed


def _unpack(message: type[_Message], body: object) -> _Message:
    """Build a message from a msgpack map.

    As in Go, unknown keys are ignored and missing keys get their zero value.
    """
    if not isinstance(body, dict):
        raise WireError("message body is not a map")
    values = {}
    for name, attribute, kind in _SCHEMAS[message]:
        values[attribute] = _value(name, kind, body.get(name.encode()))
    return message(**values)


def _value(name: str, kind: str, value: object) -> object:
    match kind:
        case "int" | "MemberState":
            number = 0 if value is None else value
            if type(number) is int and 0 <= number <= _LIMITS.get(name, _U32):
                return number if kind == "int" else MemberState(number)
        case "None":
            return None
        case "bool":
            if value is None or isinstance(value, bool):
                return bool(value)
        case _:
            raw = b"" if value is None else value
            if isinstance(raw, bytes) and len(raw) <= _LIMITS.get(name, 255):
                return _text(name, raw) if kind == "str" else raw
    raise WireError(f"field {name} has the wrong type or is too large")


def _text(name: str, raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise WireError(f"field {name} is not UTF-8") from None


class _Reader:
    """Reads consecutive msgpack values, and then the raw bytes that follow them."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._unpacker = msgpack.Unpacker(
            raw=True,
            strict_map_key=False,
            max_buffer_size=len(data) + 1,
            max_array_len=64,
            max_map_len=64,
            max_ext_len=64,
        )
        self._unpacker.feed(data)

    def read(self, message: type[_Message]) -> _Message:
        try:
            body = self._unpacker.unpack()
        except (msgpack.UnpackException, ValueError, TypeError, OverflowError) as error:
            raise WireError("message body is not msgpack") from error
        return _unpack(message, body)

    def rest(self, size: int) -> bytes:
        start = self._unpacker.tell()
        if start + size > len(self._data):
            raise WireError("message is truncated")
        return self._data[start : start + size]


# -- messages -----------------------------------------------------------------------------------


def encode_packet(message: PacketMessage | ErrorResponse) -> bytes:
    """Encode a message for a UDP datagram."""
    if isinstance(message, UserMessage):
        return bytes((Kind.USER,)) + message.body
    return bytes((_KINDS[type(message)],)) + _pack(message)


def decode_packet_untrusted(data: bytes) -> PacketMessage:
    """Decode a single message from a datagram that has already been unwrapped.

    Raises:
        WireError: the type is unknown or the body malformed.
    """
    if not data:
        raise WireError("message is empty")
    if data[0] == Kind.USER:
        return UserMessage(body=data[1:])
    message = _PACKETS.get(data[0])
    if message is None:
        raise WireError(f"message type {data[0]} is not allowed in a datagram")
    if message in _GOSSIPED and len(data) <= _MAX_CACHED:
        return _decode_gossiped(data)
    return _Reader(data[1:]).read(message)


@lru_cache(maxsize=512)
def _decode_gossiped(data: bytes) -> PacketMessage:
    """Decode a message about a member, which usually arrives a dozen times."""
    return _Reader(data[1:]).read(_PACKETS[data[0]])


def encode_stream(message: StreamMessage) -> bytes:
    """Encode a message for a TCP stream."""
    match message:
        case UserMessage():
            return bytes((Kind.USER,)) + _pack(_UserHeader(len(message.body))) + message.body
        case PushPull():
            header = _PushPullHeader(len(message.nodes), len(message.user_state), message.join)
            nodes = b"".join(map(_pack, message.nodes))
            return bytes((Kind.PUSH_PULL,)) + _pack(header) + nodes + message.user_state
        case _:
            return encode_packet(message)


def decode_stream_untrusted(data: bytes) -> StreamMessage:
    """Return the message of a decrypted stream frame.

    Raises:
        WireError: the type is unknown, the body malformed, or a limit exceeded.
    """
    if data[:1] == bytes((Kind.COMPRESS,)):
        data = _decompress_untrusted(data[1:], MAX_STREAM_SIZE)
    if not data:
        raise WireError("message is empty")
    reader = _Reader(data[1:])
    match data[0]:
        case Kind.PING:
            return reader.read(Ping)
        case Kind.ACK:
            return reader.read(Ack)
        case Kind.ERROR:
            return reader.read(ErrorResponse)
        case Kind.USER:
            length = reader.read(_UserHeader).user_msg_len
            return UserMessage(body=reader.rest(length))
        case Kind.PUSH_PULL:
            header = reader.read(_PushPullHeader)
            nodes = tuple(reader.read(PushNodeState) for _ in range(header.nodes))
            user_state = reader.rest(header.user_state_len)
            return PushPull(join=header.join, nodes=nodes, user_state=user_state)
        case kind:
            raise WireError(f"message type {kind} is not allowed in a stream")


# -- wrappers -----------------------------------------------------------------------------------


def compound(parts: Sequence[bytes]) -> bytes:
    """Combine up to 255 messages into a compound. A single message is returned unchanged."""
    if len(parts) == 1:
        return parts[0]
    lengths = struct.pack(f">{len(parts)}H", *map(len, parts))
    return bytes((Kind.COMPOUND, len(parts))) + lengths + b"".join(parts)


def with_crc(message: bytes) -> bytes:
    return struct.pack(">BI", Kind.CRC, zlib.crc32(message)) + message


def unwrap_untrusted(data: bytes) -> tuple[list[bytes], int]:
    """Return the messages of a decrypted datagram, and how many truncated parts were dropped.

    Raises:
        WireError: a wrapper is malformed or a limit exceeded; nothing of the datagram is used.
    """
    unwrapper = _Unwrapper()
    unwrapper.unwrap(data, 0)
    return unwrapper.messages, unwrapper.truncated


class _Unwrapper:
    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.truncated = 0
        self._budget = MAX_DATAGRAM_SIZE

    def unwrap(self, data: bytes, depth: int) -> None:
        if not data:
            raise WireError("message is empty")
        if depth > MAX_DEPTH:
            raise WireError(f"wrappers are nested deeper than {MAX_DEPTH}")
        match data[0]:
            case Kind.CRC:
                checksum = int.from_bytes(data[1:CRC_SIZE], "big")
                inner = data[CRC_SIZE:]
                if len(data) < CRC_SIZE or checksum != zlib.crc32(inner):
                    raise WireError("checksum does not match")
                self.unwrap(inner, depth + 1)
            case Kind.COMPRESS:
                inner = _decompress_untrusted(data[1:], self._budget)
                self._budget -= len(inner)
                self.unwrap(inner, depth + 1)
            case Kind.COMPOUND:
                self._unwrap_parts(data, depth)
            case _ if len(self.messages) >= MAX_PARTS:
                raise WireError(f"datagram holds more than {MAX_PARTS} messages")
            case _:
                self.messages.append(data)

    def _unwrap_parts(self, data: bytes, depth: int) -> None:
        count = data[1] if len(data) > 1 else 0
        start = COMPOUND_HEADER + COMPOUND_PART * count
        if len(data) < start or not count:
            raise WireError("compound message is truncated")
        for length in struct.unpack_from(f">{count}H", data, 2):
            if not length or start + length > len(data):
                self.truncated += 1
                continue
            self.unwrap(data[start : start + length], depth + 1)
            start += length


def _decompress_untrusted(body: bytes, limit: int) -> bytes:
    compressed = _Reader(body).read(_Compressed)
    if compressed.algo != 0:
        raise WireError("compression algorithm is unknown")
    plain = lzw.decompress_untrusted(compressed.buf, limit=limit)
    if not plain:
        raise WireError("compressed message is empty")
    return plain
