"""Adapts DNS messages as they pass between a container and an upstream server.

A client sees one server at 127.0.0.11, although replies come from the name table, the cache and
several upstream servers. So EDNS options that describe a single hop are not relayed. For example, a
client that has received one server cookie discards all later replies without one (RFC 7873).
"""

from __future__ import annotations

import struct
from typing import Final

import dns.flags
import dns.rdatatype
from dns.edns import OptionType

from agent.dns.messages import HEADER_SIZE, Query, RecordSpan, record_spans_untrusted

_HOP_BY_HOP: Final = frozenset({OptionType.COOKIE, OptionType.KEEPALIVE, OptionType.PADDING})
_OPTION: Final = struct.Struct(">HH")  # code, length of the data that follows
_FLAGS_AND_COUNTS: Final = struct.Struct(">HHHHH")
_MAX_OPTIONS: Final = 64


def without_hop_options(data: bytes) -> bytes:
    """Remove the EDNS options that apply to one hop only from a query or a reply."""
    edns = _edns_record(data)
    if edns is None:
        return data
    length_offset = edns.ttl_offset + 4
    start = length_offset + 2
    options = b""
    for _ in range(_MAX_OPTIONS):
        if start + _OPTION.size > edns.end:
            break
        code, length = _OPTION.unpack_from(data, start)
        end = start + _OPTION.size + length
        if end > edns.end:
            break
        if code not in _HOP_BY_HOP:
            options += data[start:end]
        elif edns.end < len(data):  # Moving later records would break their compressed names.
            options += _OPTION.pack(OptionType.PADDING, length) + bytes(length)
        start = end
    options += data[start : edns.end]
    return data[:length_offset] + len(options).to_bytes(2, "big") + options + data[edns.end :]


def without_edns(query: Query) -> bytes:
    """Return a query without its additional records, for a server that does not support EDNS."""
    return query.data[:10] + b"\0\0" + query.raw_question


def for_client(reply: bytes, query: Query) -> bytes:
    """Prepare a server's reply for the client.

    Old servers omit the question from an error reply, and some clients would discard that.
    """
    if reply[4:6] == b"\0\0":
        return reply[:4] + b"\0\1" + bytes(6) + query.raw_question
    return without_hop_options(reply)


def truncate(reply: bytes, query: Query, limit: int) -> bytes:
    """Shorten a server's reply to ``limit`` bytes, and set TC if it was longer.

    The response code and the answers that fit are kept, because musl before 1.2.4 uses them
    instead of retrying over TCP.
    """
    if len(reply) <= limit:
        return reply
    flags, _, answers, _, _ = _FLAGS_AND_COUNTS.unpack_from(reply, 2)
    trailer = b""
    if edns := _edns_record(reply):
        fields = reply[edns.ttl_offset - 4 : edns.ttl_offset + 4]
        trailer = b"\0" + fields + b"\0\0"
    spans = record_spans_untrusted(reply)[:answers]
    fitting = [span for span in spans if span.end + len(trailer) <= limit]
    body = reply[HEADER_SIZE : fitting[-1].end] if fitting else query.raw_question
    header = _FLAGS_AND_COUNTS.pack(flags | dns.flags.TC, 1, len(fitting), 0, bool(trailer))
    return reply[:2] + header + body + trailer


def _edns_record(data: bytes) -> RecordSpan | None:
    if data[10:HEADER_SIZE] != b"\0\0":  # the number of additional records
        for span in record_spans_untrusted(data):
            if span.kind == dns.rdatatype.OPT:
                return span
    return None
