"""Replies in wire format, for queries that a container has sent before. Pure.

Parsing a query and writing its reply with dnspython costs far more than receiving and sending them. So the first reply is
taken apart, and later ones are put together from its parts and the query's own id and spelling of the name.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final, NamedTuple

from agent.dns.messages import HEADER_SIZE, Query

MAX_PREPARED_BYTES: Final = 256 << 10
"""Memory for the prepared replies of one container. At the limit, all are dropped."""

_ENTRY_BYTES, _RECORD_BYTES = 400, 80  # with Python's overhead
_OPT, _COOKIE = b"\0\0\x29", b"\0\x0a"  # how the EDNS record and that option begin


class Prepared(NamedTuple):
    """What all replies to a query share.

    Attributes:
        name, udp_limit: as in :class:`Query`.
        header: without the id; empty if the query is forwarded.
        records: the answers that are shuffled, of which the first ``fitting`` are sent.
        rest: everything after them.
    """

    name: str
    udp_limit: int
    header: bytes = b""
    records: tuple[bytes, ...] = ()
    fitting: int = 0
    rest: bytes = b""

    def reply(self, data: bytes, rng: Random) -> bytes:
        """Return the reply to a query."""
        question = data[HEADER_SIZE : data.index(0, HEADER_SIZE) + 5]
        records = list(self.records)
        if len(records) > 1:
            rng.shuffle(records)
        return b"".join((data[:2], self.header, question, *records[: self.fitting], self.rest))

    def query(self, data: bytes) -> Query:
        """Return a query without parsing it."""
        return Query(data=data, name=self.name, udp_limit=self.udp_limit)


class PreparedReplies:
    """The prepared replies of one container, which hold until a name or its list of networks changes."""

    def __init__(self) -> None:
        self._replies: dict[tuple[bytes, bytes, bytes, bool], Prepared] = {}
        self._size = 0

    def clear(self) -> None:
        self._replies.clear()
        self._size = 0

    def get(self, data: bytes, *, tcp: bool) -> Prepared | None:
        """Return what was prepared for a query that differs from ``data`` at most in its id and the case of its name."""
        return self._replies.get(_key(data, tcp))

    def put(
        self, query: Query, reply: bytes | None, records: Sequence[bytes] = (), *, tcp: bool
    ) -> None:
        """Remember the reply to a query, or that it is forwarded (None).

        ``records`` are all that its answers were chosen from, if it has addresses.
        """
        name = query.question.name.to_wire() or b""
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
            )
        size = _ENTRY_BYTES + 2 * len(query.data) + len(prepared.rest)
        size += _RECORD_BYTES * len(records)
        if size > MAX_PREPARED_BYTES:
            return
        if self._size + size > MAX_PREPARED_BYTES:
            self.clear()
        self._size += size
        self._replies[_key(query.data, tcp)] = prepared


def _is_plain(data: bytes, name: bytes) -> bool:
    """Return whether a query's only name ends at its first zero byte. A compressed name could even point at the id."""
    rest = data[HEADER_SIZE + len(name) + 4 :]
    options = rest[11:]
    return (
        data.startswith(name, HEADER_SIZE)
        and name.index(0) == len(name) - 1
        and (not rest or (data[11] == 1 and rest.startswith(_OPT)))
        and (not options or options.startswith(_COOKIE + (len(options) - 4).to_bytes(2, "big")))
    )


def _key(data: bytes, tcp: bool) -> tuple[bytes, bytes, bytes, bool]:
    """The length of a label is at most 63, so it is no letter that ``lower`` would change."""
    end = data.find(0, HEADER_SIZE)
    return data[2:HEADER_SIZE], data[HEADER_SIZE:end].lower(), data[end:], tcp
