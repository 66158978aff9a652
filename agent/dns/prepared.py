"""Caches DNS replies in wire format for a container's repeated queries. Does no I/O.

Parsing a query and building its reply with dnspython costs far more than the network I/O. The first
reply is therefore stored as a template, and later replies only fill in the query's id and its
spelling of the name.

Positive replies of other servers are kept in the same way, for a few seconds. Containers share
nothing, so none can see or poison the answers of another.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from random import Random
from typing import Final, NamedTuple

import dns.rcode
import dns.rdatatype

from agent.dns.messages import HEADER_SIZE, Query, RecordSpan, positive_records_untrusted

MAX_PREPARED_BYTES: Final = 256 << 10
"""Maximum size of one container's reply cache, in bytes. A full cache is cleared."""
MAX_CACHE_SECONDS: Final = 5
"""Maximum time for which a forwarded reply is cached, in seconds.

It is also limited to half of the reply's shortest TTL.
"""
ENGINE_TTL: Final = 600
"""The TTL that Docker's DNS server uses for its own containers.

Its replies with this TTL are not cached, because containers come and go.
"""

NO_SUCH_NAME: Final = -math.inf
"""The value of :attr:`Prepared.expires` that marks a local NXDOMAIN reply."""

# Estimated sizes, including Python's overhead.
_ENTRY_BYTES = 400
_RECORD_BYTES = 52
_OPT = b"\0\0\x29"  # the start of an EDNS record
_COOKIE = b"\0\x0a"  # the code of the EDNS cookie option


class Prepared(NamedTuple):
    """A template from which replies to a repeated DNS query are assembled.

    Attributes:
        name, udp_limit: as in :class:`Query`.
        header: the DNS header without the id, or empty if the query must be forwarded.
        records: the answers that are shuffled, of which the first ``fitting`` are sent.
        rest: the bytes that follow ``records``.
        aliases: the answers that precede ``records``.
        expires: when a forwarded reply must no longer be used. It is :data:`NO_SUCH_NAME` for our
            own NXDOMAIN, which so leaves the path of successful lookups and can be counted.
    """

    name: str
    udp_limit: int
    header: bytes = b""
    records: tuple[bytes, ...] = ()
    fitting: int = 0
    rest: bytes = b""
    aliases: bytes = b""
    expires: float = math.inf

    @property
    def is_cached(self) -> bool:
        return self.expires < math.inf

    def reply(self, data: bytes, rng: Random) -> bytes:
        """Assemble the reply to the raw query ``data``."""
        question = data[HEADER_SIZE : data.index(0, HEADER_SIZE) + 5]
        records = list(self.records)
        if len(records) > 1:
            rng.shuffle(records)
        answers = records[: self.fitting]
        return b"".join((data[:2], self.header, question, self.aliases, *answers, self.rest))

    def query(self, data: bytes) -> Query:
        """Wrap the raw query ``data`` in a :class:`Query` without parsing it."""
        return Query(data=data, name=self.name, udp_limit=self.udp_limit)


class _Received(NamedTuple):
    """An upstream server's reply that has not been examined yet."""

    reply: bytes
    time: float
    of_engine: bool


_Key = tuple[bytes, bytes, bytes, bool]


class PreparedReplies:
    """One container's cache of reply templates, valid until names or its networks change."""

    def __init__(self) -> None:
        self._replies: dict[_Key, Prepared] = {}
        self._received: dict[_Key, _Received] = {}
        self._size = 0

    def clear(self) -> None:
        self._replies.clear()
        self._received.clear()
        self._size = 0

    def get(self, data: bytes, *, tcp: bool) -> Prepared | None:
        """Return the template for a raw query, ignoring its id and the case of its name."""
        key = _key(data, tcp)
        if received := self._received.pop(key, None):
            self._size -= _ENTRY_BYTES + len(data) + len(received.reply)
            self._prepare(self._replies[key].query(data), received, tcp=tcp)
        return self._replies.get(key)

    def resolved(self) -> Iterator[tuple[str, float]]:
        """Yield the names for which another server has given records, and roughly when it did."""
        for prepared in self._replies.values():
            if prepared.is_cached and prepared.records:
                yield prepared.name, prepared.expires
        for key, received in self._received.items():
            if not received.reply[3] & 0xF and any(received.reply[6:8]):
                yield self._replies[key].name, received.time

    def put(
        self, query: Query, reply: bytes | None, records: Sequence[bytes] = (), *, tcp: bool
    ) -> None:
        """Store the reply to a query. None records that the query must be forwarded.

        ``records`` are all of the name's address records, including any that did not fit.
        """
        name = query.raw_question[:-4]
        if not _is_plain(query.data, name):
            return
        prepared = Prepared(query.name, query.udp_limit)
        if reply is not None:
            fitting = int.from_bytes(reply[6:8], "big") if records else 0
            end = HEADER_SIZE + len(name) + 4 + sum(map(len, records[:fitting]))
            prepared = prepared._replace(
                header=reply[2:HEADER_SIZE],
                records=tuple(records),
                fitting=fitting,
                rest=reply[end:],
                expires=NO_SUCH_NAME if reply[3] & 0xF == dns.rcode.NXDOMAIN else math.inf,
            )
        self._store(query, prepared, tcp=tcp)

    def cache(self, query: Query, reply: bytes, now: float, *, tcp: bool, of_engine: bool) -> None:
        """Cache an upstream server's reply, if it is cacheable.

        :meth:`get` must already have an entry for the query. The reply only becomes a template
        when the query is repeated, which many never are.
        """
        key = _key(query.data, tcp)
        if key in self._replies and key not in self._received:
            self._received[key] = _Received(reply, now, of_engine)
            self._size += _ENTRY_BYTES + len(query.data) + len(reply)
            if self._size > MAX_PREPARED_BYTES:
                self.clear()

    def _prepare(self, query: Query, received: _Received, *, tcp: bool) -> None:
        """Store the template of an upstream server's reply, if it is cacheable.

        Its TTLs are reduced by the time for which it is kept, so no client uses it for too long.
        """
        reply, received_at, of_engine = received
        spans = positive_records_untrusted(reply, query)
        shortest_ttl = min((span.ttl for span in spans), default=0)
        seconds = min(MAX_CACHE_SECONDS, shortest_ttl // 2)
        if seconds <= 0 or (of_engine and spans[0].ttl == ENGINE_TTL):
            return
        aged = bytearray(reply)
        for span in spans:
            aged[span.ttl_offset : span.ttl_offset + 4] = (span.ttl - seconds).to_bytes(4, "big")
        reply = bytes(aged)
        answer_count = int.from_bytes(reply[6:8], "big")
        shuffled = _final_addresses(reply, spans[:answer_count])
        prepared = Prepared(
            query.name,
            query.udp_limit,
            header=reply[2:HEADER_SIZE],
            aliases=reply[spans[0].start : shuffled[0].start],
            records=tuple(reply[span.start : span.end] for span in shuffled),
            fitting=len(shuffled),
            rest=reply[shuffled[-1].end :],
            expires=received_at + seconds,
        )
        self._store(query, prepared, tcp=tcp)

    def _store(self, query: Query, prepared: Prepared, *, tcp: bool) -> None:
        key = _key(query.data, tcp)
        size = _size(query, prepared)
        if size > MAX_PREPARED_BYTES:
            return
        if replaced := self._replies.get(key):
            self._size -= _size(query, replaced)
        if self._size + size > MAX_PREPARED_BYTES:
            self.clear()
        self._size += size
        self._replies[key] = prepared


def _size(query: Query, prepared: Prepared) -> int:
    size = _ENTRY_BYTES + 2 * len(query.data) + len(prepared.aliases) + len(prepared.rest)
    for record in prepared.records:
        size += _RECORD_BYTES + len(record)
    return size


def _final_addresses(reply: bytes, answers: list[RecordSpan]) -> list[RecordSpan]:
    """Return the trailing run of answer records that differ only in their address.

    Shuffling them keeps round-robin names working, and moves no target of a compressed name.
    """
    last = answers[-1]
    first = len(answers) - 1
    if last.kind in {dns.rdatatype.A, dns.rdatatype.AAAA}:
        fields = reply[last.start : last.ttl_offset + 6]
        while first and reply.startswith(fields, answers[first - 1].start):
            first -= 1
    return answers[first:]


def _is_plain(data: bytes, name: bytes) -> bool:
    """Return whether a query is simple enough to be answered from a template.

    Its name must end at the first zero byte, because a compressed name could even point at the id.
    It may have an EDNS record, but no option other than a cookie.
    """
    rest = data[HEADER_SIZE + len(name) + 4 :]
    options = rest[11:]
    return (
        name.find(0) == len(name) - 1
        and name.isascii()  # This rules out a compression pointer.
        and (not rest or (data[11] == 1 and rest.startswith(_OPT)))
        and (not options or options.startswith(_COOKIE + (len(options) - 4).to_bytes(2, "big")))
    )


def _key(data: bytes, tcp: bool) -> _Key:
    """Return the cache key of a raw query, which ignores its id and the case of its name.

    Label lengths are at most 63, so ``lower`` cannot mistake them for letters.
    """
    end = data.find(0, HEADER_SIZE)
    return data[2:HEADER_SIZE], data[HEADER_SIZE:end].lower(), data[end:], tcp
