"""Parses the head of an HTTP request: its request line and headers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import quote

import h11

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.streams import Stream

MAX_HEAD: Final = 1028 << 10
"""Maximum size of a request head in bytes, as in dockerd. Some clients repeat a spec in the URL."""

MAX_HEADERS: Final = 1000
"""Maximum number of header lines in a request."""

CACHED_HEADS: Final = 2048
"""Number of parsed heads and query strings that are kept, because polling clients repeat them."""

MAX_CACHED_HEAD: Final = 512
"""Maximum size of such a head or query string, in bytes."""

_BODY_OR_PASSWORD: Final = re.compile(rb"(?i)\n(content-length|transfer-encoding|x-registry|auth)")

_MEDIA_RANGE: Final = re.compile(r"(?P<type>[^;\s]+)(?:\s*;\s*q=(?P<weight>[01](?:\.[0-9]*)?))?")
_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\n"
"""The part of HTTP/2's connection preface that looks like a request head (RFC 9113, 3.4)."""

_END: Final = re.compile(rb"\n\r?\n")


class Head(NamedTuple):
    """A request line and its headers. The path and the query are still percent-encoded."""

    method: str
    path: str
    query: str
    headers: Sequence[tuple[bytes, bytes]]
    protocol: str = "1.1"

    @property
    def is_http2(self) -> bool:
        """Whether this is not a request, but the start of an HTTP/2 connection."""
        return self.path == "*"

    def values(self, *names: bytes) -> list[bytes]:
        return [value.lower() for name, value in self.headers if name.lower() in names]

    def tokens(self, name: bytes) -> set[bytes]:
        """Return the items of a comma-separated header, in lower case."""
        return {token.strip() for token in b",".join(self.values(name)).split(b",")}

    def preferred_type(self, offers: Sequence[str]) -> str | None:
        """Return the first of the offered media types that ``Accept`` ranks highest, if any.

        As on dockerd, wildcards match nothing.
        """
        weights = dict.fromkeys(offers, 0.0)
        for token in self.tokens(b"accept"):
            match = _MEDIA_RANGE.fullmatch(token.decode("latin-1"))
            if match and match["type"] in weights:
                weights[match["type"]] = max(weights[match["type"]], float(match["weight"] or 1))
        best = max(offers, key=lambda offer: weights[offer])
        return best if weights[best] else None

    def header(self, name: str) -> str:
        """Return the first value of a header, or "". Raise RefusedError unless it is UTF-8."""
        wanted = name.lower().encode()
        for key, value in self.headers:
            if key.lower() == wanted:
                try:
                    return value.decode()
                except UnicodeDecodeError:
                    raise RefusedError(400, f"the header {name} is not valid UTF-8") from None
        return ""

    def without(self, name: bytes) -> Head:
        return self._replace(headers=[item for item in self.headers if item[0].lower() != name])

    def __bytes__(self) -> bytes:
        if self.is_http2:
            return _HTTP2_PREFACE
        target = f"{self.path}?{self.query}" if self.query else self.path
        line = f"{self.method} {target} HTTP/{self.protocol}"
        return b"\r\n".join([line.encode(), *map(b": ".join, self.headers), b"\r\n"])


def is_one_head(data: bytes) -> bool:
    """Return whether ``data`` is a complete head, with nothing after it."""
    match = _END.search(data, 0, MAX_HEAD)
    return match is not None and match.end() == len(data)


async def read_head(stream: Stream) -> bytes:
    """Read the head of a request or response. Raise RefusedError if it is too large or cut off."""
    data = bytearray()
    while len(data) < MAX_HEAD:
        received = await stream.read()
        if not received:
            raise RefusedError(400, "the request ends before the end of its headers")
        start = max(len(data) - 2, 0)  # The empty line may span two reads.
        data += received
        match = _END.search(data, start, MAX_HEAD)
        if match is not None:
            stream.unread(bytes(data[match.end() :]))
            return bytes(data[: match.end()])
    raise RefusedError(431, "the URL and headers of the request are too large")


def parse_head_untrusted(data: bytes) -> tuple[Head, h11.Connection | None]:
    """Parse a complete request head, and return it with the parser for its body, if it has one.

    Raises:
        RefusedError: the head is invalid.
    """
    if len(data) <= MAX_CACHED_HEAD and not _BODY_OR_PASSWORD.search(data):
        return _parse_without_body(data), None
    head, parser = _parse(data)
    has_body = not isinstance(parser.next_event(), h11.EndOfMessage)
    return head, parser if has_body else None


@lru_cache(CACHED_HEADS)
def _parse_without_body(data: bytes) -> Head:
    head, _ = _parse(data)
    return head


def _parse(data: bytes) -> tuple[Head, h11.Connection]:
    line, _, headers = data.partition(b"\n")
    if headers.count(b"\n") > MAX_HEADERS + 1:
        raise RefusedError(431, f"the request has more than {MAX_HEADERS} headers")
    if re.search(rb"[\0\v\f]|\r[^\n]", headers):  # h11 needs quadratic time to refuse these
        raise RefusedError(400, "a header contains a control character")
    # Scripts may omit the host, or send UTF-8 in the target. h11 would refuse both.
    host = b"" if re.search(rb"(?im)^host:", headers) else b"Host: swarm\n"
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(quote(line, safe=bytes(range(128))).encode() + b"\n" + host + headers)
    try:
        request = parser.next_event()
    except h11.RemoteProtocolError as error:  # its message may quote a registry's password
        if error.error_status_hint == 501:
            raise RefusedError(501, "the only supported transfer encoding is chunked") from None
        raise RefusedError(400, "malformed request line or header") from None
    assert isinstance(request, h11.Request)  # noqa: S101  # the head is complete
    if data == _HTTP2_PREFACE:
        return Head("PRI", "*", "", []), parser
    # The engine ignores a scheme and a host in the target, so routing must too.
    path, _, query = re.sub(r"^[\w+.-]+:(//[^/?]*)?", "", request.target.decode()).partition("?")
    if not path.startswith("/"):
        raise RefusedError(400, "malformed request line: the path must begin with a slash")
    method = request.method.decode()
    if not request.http_version.startswith(b"1."):
        raise RefusedError(505, "the only supported protocols are HTTP/1.0 and HTTP/1.1")
    protocol = "1.0" if request.http_version == b"1.0" else "1.1"
    head = Head(method, path, query, request.headers.raw_items(), protocol)
    if head.tokens(b"expect") - {b"100-continue", b""}:
        raise RefusedError(417, "the only supported expectation is 100-continue")
    return head, parser
