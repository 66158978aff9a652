"""Parses DNS queries and builds replies.

Source: RFC 1035 (messages), RFC 6891 (EDNS), RFC 2308 (negative answers).
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import ip_address
from itertools import accumulate
from typing import Any, Final, NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.renderer
import dns.rrset

from agent.dns.names import ServiceRecord
from swarm.errors import WireError
from swarm.util.ip import IPAddress

MAX_MESSAGE: Final = 65535
"""Maximum size of a message over TCP, in bytes."""
MIN_UDP: Final = 512
"""Maximum size of a UDP reply to a client without EDNS, in bytes."""
MAX_UDP: Final = 4096
"""Maximum size of a UDP reply to any client, in bytes."""
MAX_ADDITIONAL: Final = 3
"""Maximum number of additional records in a query (EDNS, TSIG or SIG(0), and one to spare)."""
MAX_QUERY: Final = 4096
"""Maximum size of a query, in bytes. A padded query for the longest name takes 468 bytes."""
MAX_OPTIONS: Final = 16
"""Maximum number of EDNS options in a query."""
MAX_OTHER_DATA: Final = 32
"""Maximum size of an additional record's data in a query, except for EDNS and signatures."""
MAX_ANSWERS: Final = 128
"""Maximum number of records that are read from a reply. A longer reply is not cached."""

HEADER_SIZE: Final = 12

_HEADER: Final = struct.Struct(">HHHHHH")  # id, flags, and the four counts
_RESPONSE: Final = 0x8000
_OPCODE: Final = 0x7800
_INCOMPLETE: Final = 0x020F  # truncated, or any error code
_COPIED_FLAGS: Final = _OPCODE | dns.flags.RD | dns.flags.CD
_RECORD: Final = struct.Struct(">HHHIH")  # owner, type, class, TTL, length of the data that follows
_FIELDS: Final = struct.Struct(">HHiH")  # No owner. A huge TTL is negative, and counts as 0.
_OWNER_IS_QUESTION: Final = 0xC000 | _HEADER.size  # A compression pointer to the question.
_SRV: Final = struct.Struct(">HHH")  # priority, weight, port; the target follows
_ADDRESS_SIZES: Final = {dns.rdatatype.A: 4, dns.rdatatype.AAAA: 16}
_MAX_NAME: Final = 255
_MAX_POINTER: Final = 0x3FFF
_OPT_SIZE: Final = 11  # size of an EDNS record without options
_TYPE_AND_CLASS: Final = struct.Struct(">HH")
_HOSTNAME: Final = re.compile(rb"[\w-]+")
_COMMON_EDNS: Final = re.compile(
    rb"""\x00 \x00\x29 (?P<payload>..) \x00\x00 ..      # root, OPT, size, version 0, flags
    (\x00\x00 | \x00\x0c \x00\x0a \x00\x08 .{8})        # no option, or a client cookie""",
    re.DOTALL | re.VERBOSE,
)
_PARSER_ERRORS: Final = (dns.exception.DNSException, ValueError, struct.error, IndexError)


class BadQueryError(WireError):
    """An invalid DNS query. ``reply`` is the error response, or empty if none may be sent."""

    def __init__(self, text: str, reply: bytes = b"") -> None:
        super().__init__(text)
        self.reply = reply


@dataclass(kw_only=True)
class Query:
    """A validated DNS query.

    Attributes:
        data: the message as received.
        name: the requested name in lower case without the final dot; empty for the root.
        udp_limit: maximum size of a UDP reply, in bytes.
        raw_question: the question section as received.
    """

    data: bytes
    name: str
    udp_limit: int
    raw_question: bytes = field(init=False)

    def __post_init__(self) -> None:
        self.raw_question = self.data[HEADER_SIZE : _name_end(self.data, HEADER_SIZE) + 4]

    @cached_property
    def message(self) -> dns.message.Message:
        """The parsed message. It is parsed lazily, because forwarding rarely needs it."""
        return dns.message.from_wire(self.data)

    @property
    def question(self) -> dns.rrset.RRset:
        return self.message.question[0]

    @property
    def is_parsed(self) -> bool:
        """Whether the expensive :attr:`message` has been needed."""
        return "message" in vars(self)

    @property
    def type_and_class(self) -> tuple[int, int]:
        return _TYPE_AND_CLASS.unpack(self.raw_question[-4:])


class Answer(NamedTuple):
    """The CNAME targets and addresses that a DNS reply gives for a name, with their TTLs."""

    name: str
    aliases: tuple[tuple[str, int], ...] = ()
    addresses: tuple[tuple[IPAddress, int], ...] = ()


class RecordSpan(NamedTuple):
    """The type and TTL of a resource record, and its byte offsets in a DNS message."""

    kind: int
    ttl: int
    start: int
    ttl_offset: int
    end: int


def parse_query_untrusted(data: bytes) -> Query:
    """Parse a query.

    Raises:
        BadQueryError: it is invalid.
    """
    if len(data) < _HEADER.size:
        raise BadQueryError("shorter than a DNS header")
    _, flags, questions, answers, authorities, additionals = _HEADER.unpack_from(data)
    if flags & _RESPONSE:
        raise BadQueryError("a response, not a query")
    if flags & _OPCODE:
        raise BadQueryError("not a standard query", _refusal(data, dns.rcode.NOTIMP))
    if questions != 1 or answers or authorities or additionals > MAX_ADDITIONAL:
        raise BadQueryError("wrong number of records", _refusal(data, dns.rcode.FORMERR))
    try:
        if query := _parse_common_query(data, additionals):
            return query
        _check_limits(data, additionals)
        message = dns.message.from_wire(data)
        name = message.question[0].name.to_text(omit_final_dot=True).lower()
    except _PARSER_ERRORS as error:
        raise BadQueryError("malformed query", _refusal(data, dns.rcode.FORMERR)) from error
    if message.edns > 0:
        response = _response(message)
        response.set_rcode(dns.rcode.BADVERS)
        raise BadQueryError("EDNS version above 0", response.to_wire())
    payload = message.payload if message.edns == 0 else MIN_UDP
    query = Query(
        data=data,
        name="" if name in {".", "@"} else name,
        udp_limit=_udp_limit(payload),
    )
    query.message = message
    return query


def _parse_common_query(data: bytes, additionals: int) -> Query | None:
    """Parse a query of the form that stub resolvers send, or return None for any other.

    Parsing it with dnspython would take longer than forwarding it.
    """
    labels = []
    end = HEADER_SIZE
    while length := data[end]:
        start = end + 1
        end = start + length
        if length >= 64 or end - HEADER_SIZE >= _MAX_NAME:
            return None
        labels.append(data[start:end])
    if not _HOSTNAME.fullmatch(b"".join(labels)):
        return None
    end += 1 + _TYPE_AND_CLASS.size
    if additionals == 0 and end == len(data):
        udp_limit = MIN_UDP
    elif additionals == 1 and (edns := _COMMON_EDNS.fullmatch(data, end)):
        udp_limit = _udp_limit(int.from_bytes(edns["payload"], "big"))
    else:
        return None
    return Query(data=data, name=b".".join(labels).decode().lower(), udp_limit=udp_limit)


def _udp_limit(payload: int) -> int:
    return max(MIN_UDP, min(payload, MAX_UDP))


def _check_limits(data: bytes, additionals: int) -> None:
    """Raise ValueError if a query is too large or complex to parse cheaply."""
    if len(data) > MAX_QUERY:
        raise ValueError("the query is too large")
    end = _name_end(data, HEADER_SIZE) + 4
    for _ in range(additionals):
        start = _name_end(data, end) + _FIELDS.size
        kind, _, _, length = _FIELDS.unpack_from(data, start - _FIELDS.size)
        end = start + length
        if kind == dns.rdatatype.OPT:
            for _ in range(MAX_OPTIONS):
                start += 4 + int.from_bytes(data[start + 2 : start + 4], "big")
            if start < end:
                raise ValueError("too many EDNS options")
        elif length > MAX_OTHER_DATA and kind not in {dns.rdatatype.SIG, dns.rdatatype.TSIG}:
            raise ValueError("an additional record is too large")


def _name_end(data: bytes, start: int) -> int:
    """Return the offset after a name, without following a compression pointer."""
    end = start
    while 0 < data[end] < 64:  # the length of a label
        end += data[end] + 1
        if end - start > _MAX_NAME:
            raise ValueError("a name is too long")
    return end + (2 if data[end] else 1)


def _refusal(data: bytes, rcode: dns.rcode.Rcode) -> bytes:
    """Return a header-only error reply to a query that cannot be parsed."""
    identity, flags, *_ = _HEADER.unpack_from(data)
    flags = dns.flags.QR | dns.flags.RA | (flags & _COPIED_FLAGS) | rcode
    return _HEADER.pack(identity, flags, 0, 0, 0, 0)


def _response(query: dns.message.Message) -> dns.message.Message:
    response = dns.message.make_response(
        query, recursion_available=True, our_payload=MAX_UDP, pad=0
    )
    response.flags |= query.flags & dns.flags.CD
    if query.ednsflags & dns.flags.DO:  # RFC 3225
        response.want_dnssec()
    return response


def reply_code(query: Query, rcode: dns.rcode.Rcode, limit: int) -> bytes:
    """Return a reply without records; NOERROR means that the name has no record of this type."""
    response = _response(query.message)
    response.set_rcode(rcode)
    return response.to_wire(max_size=limit, prefer_truncation=True)


def address_records(query: Query, addresses: Iterable[IPAddress], ttl: int) -> list[bytes]:
    """Return the A or AAAA records that answer a query.

    The records are not written by dnspython: it needs 30 us for each, and a service may have
    thousands of tasks. It would also omit all records if not all of them fit.
    """
    kind = query.question.rdtype
    return [_record(_OWNER_IS_QUESTION, kind, ttl, address.packed) for address in addresses]


def reply_addresses(query: Query, records: Sequence[bytes], limit: int) -> bytes:
    """Return a reply with as many of :func:`address_records` as fit into ``limit`` bytes."""
    return _reply(query, records, lambda _: (), limit)


def reply_services(query: Query, records: Sequence[ServiceRecord], ttl: int, limit: int) -> bytes:
    """Return a reply with as many SRV records as fit, plus their addresses if there is room.

    Source: RFC 2782, which forbids the compression of targets.
    """
    answers = []
    valid = []
    for record in records:
        try:
            target = dns.name.Name([*record.target.encode().split(b"."), b""]).to_wire() or b""
        except dns.exception.DNSException:  # a label is too long
            continue
        data = _SRV.pack(0, min(record.weight, 0xFFFF), record.port) + target
        answers.append(_record(_OWNER_IS_QUESTION, dns.rdatatype.SRV, ttl, data))
        valid.append(record)

    def addresses(offset: int) -> Iterator[bytes]:
        for record, answer in zip(valid, answers, strict=True):
            target = offset + _RECORD.size + _SRV.size
            if target > _MAX_POINTER:
                return
            offset += len(answer)
            for address in record.addresses:
                kind = dns.rdatatype.A if address.version == 4 else dns.rdatatype.AAAA
                yield _record(0xC000 | target, kind, ttl, address.packed)

    return _reply(query, answers, addresses, limit)


def _record(owner: int, kind: int, ttl: int, data: bytes) -> bytes:
    return _RECORD.pack(owner, kind, dns.rdataclass.IN, ttl, len(data)) + data


def _reply(
    query: Query,
    answers: Sequence[bytes],
    additional: Callable[[int], Iterable[bytes]],
    limit: int,
) -> bytes:
    """Build a reply from encoded records.

    ``additional`` is called with the offset of the first answer, and returns additional records.
    """
    response = _response(query.message)
    flags = response.flags | dns.flags.AA
    renderer: Any = dns.renderer.Renderer(response.id, flags, limit)  # type: ignore[no-untyped-call]
    renderer.add_question(query.question.name, query.question.rdtype)
    start = renderer.output.tell()
    end = limit - (_OPT_SIZE if response.opt else 0)

    def write(section: int, records: Sequence[bytes]) -> bool:
        room = end - renderer.output.tell()
        total_sizes = list(accumulate(map(len, records)))
        count = bisect_right(total_sizes, room)
        renderer.output.write(b"".join(records[:count]))
        renderer.counts[section] = count
        return count == len(records)

    is_complete = write(dns.renderer.ANSWER, answers)
    if is_complete:
        write(dns.renderer.ADDITIONAL, list(additional(start)))
    if response.opt:
        renderer.add_opt(response.opt)
    if not is_complete and limit < MAX_MESSAGE:  # a TCP client has no larger transport to retry
        renderer.flags |= dns.flags.TC
    renderer.write_header()
    wire: bytes = renderer.get_wire()
    return wire


def reply_pointer(query: Query, target: str, ttl: int, limit: int) -> bytes:
    """Return a reply with one PTR record, or an empty one if ``target`` is not a valid name."""
    response = _response(query.message)
    response.flags |= dns.flags.AA
    try:
        text = dns.name.from_text(target).to_text()
        response.answer.append(dns.rrset.from_text(query.question.name, ttl, "IN", "PTR", text))
    except dns.exception.DNSException:
        return reply_code(query, dns.rcode.NOERROR, limit)
    return response.to_wire(max_size=limit, prefer_truncation=True)


def parse_reply_untrusted(data: bytes, query: Query) -> int:
    """Return the response code of a server's reply.

    Raises:
        WireError: malformed, or not the reply to this query.
    """
    if _repeats_question(data, query):
        return data[3] & 0xF
    if int.from_bytes(data[4:6], "big") > 1:
        raise WireError("reply with several questions")
    try:
        reply = dns.message.from_wire(data[: HEADER_SIZE + _MAX_NAME + 4], question_only=True)
        is_response = query.message.is_response(reply)
    except _PARSER_ERRORS as error:
        raise WireError("malformed reply") from error
    if not is_response:
        raise WireError("reply to another query")
    return reply.rcode()


def parse_answer_untrusted(data: bytes, query: Query) -> Answer:
    """Extract the CNAME chain and the addresses from an upstream server's reply.

    Records of unrelated names are ignored, and parsing stops at the first malformed record.
    """
    targets: dict[dns.name.Name, tuple[dns.name.Name, int]] = {}
    addresses: list[tuple[dns.name.Name, IPAddress, int]] = []
    name = dns.name.root
    with suppress(*_PARSER_ERRORS):
        _, flags, questions, count, _, _ = _HEADER.unpack_from(data)
        name, size = dns.name.from_wire(data, HEADER_SIZE)
        end = HEADER_SIZE + size + 4
        if questions != 1 or flags & 0xF:  # the low bits are the response code
            count = 0
        for _ in range(min(count, MAX_ANSWERS)):
            owner, size = dns.name.from_wire(data, end)
            kind, rdclass, ttl, length = _FIELDS.unpack_from(data, end + size)
            start = end + size + _FIELDS.size
            end = start + length
            if end > len(data) or rdclass != dns.rdataclass.IN:
                continue
            if kind == dns.rdatatype.CNAME:
                targets[owner] = dns.name.from_wire(data, start)[0], ttl
            elif _ADDRESS_SIZES.get(kind) == length:
                addresses.append((owner, ip_address(data[start:end]), ttl))
    aliases = []
    chain_ttl = 0x7FFFFFFF
    while name in targets:
        name, ttl = targets.pop(name)
        chain_ttl = min(chain_ttl, ttl)
        aliases.append((name.to_text(omit_final_dot=True).lower(), chain_ttl))
    own = ((address, min(ttl, chain_ttl)) for owner, address, ttl in addresses if owner == name)
    return Answer(query.name, tuple(aliases), tuple(own))


def record_spans_untrusted(data: bytes) -> list[RecordSpan]:
    """Return the positions of up to :data:`MAX_ANSWERS` records in a message with one question.

    Parsing stops at the first malformed record.
    """
    spans = []
    with suppress(*_PARSER_ERRORS):
        _, _, _, answers, authorities, additionals = _HEADER.unpack_from(data)
        end = _name_end(data, HEADER_SIZE) + 4
        for _ in range(min(answers + authorities + additionals, MAX_ANSWERS)):
            start = end
            fields = _name_end(data, start)
            kind, _, ttl, length = _FIELDS.unpack_from(data, fields)
            end = fields + _FIELDS.size + length
            if end > len(data):
                break
            spans.append(RecordSpan(kind, ttl, start, fields + 4, end))
    return spans


def positive_records_untrusted(data: bytes, query: Query) -> list[RecordSpan]:
    """Return the positions of the records in a cacheable reply, except for the EDNS record.

    The result is empty unless the reply is complete and has an answer of the requested type.
    """
    question = data[HEADER_SIZE : HEADER_SIZE + len(query.raw_question)]
    if question.lower() != query.raw_question.lower():
        return []
    _, flags, _, answers, authorities, additionals = _HEADER.unpack_from(data)
    if flags & _INCOMPLETE or not answers:
        return []
    spans = record_spans_untrusted(data)
    if len(spans) != answers + authorities + additionals or spans[-1].end != len(data):
        return []
    requested, _ = query.type_and_class
    records = []
    is_answered = False
    for index, span in enumerate(spans):
        if span.kind != dns.rdatatype.OPT:
            records.append(span)
            is_answered |= span.kind == requested and index < answers
        elif span.ttl >> 24 or index < answers:  # its TTL holds the response code's upper bits
            return []
    return records if is_answered else []


def _repeats_question(data: bytes, query: Query) -> bool:
    """Return whether a reply echoes the query's id and question byte for byte, as most do."""
    asked = query.data
    return (
        data.startswith(query.raw_question, HEADER_SIZE)
        and data[:2] == asked[:2]
        and data[2] & 0xF8 == 0x80  # QR, and the opcode of a standard query
        and data[4:6] == asked[4:6]
    )
