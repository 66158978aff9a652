"""Parses the head of an HTTP request: its request line and headers."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import quote

import h11

from swarmctl.engineapi.errors import RefusedError

MAX_HEAD: Final = 64 << 10
"""Maximum size of a request head in bytes, with room for several registries' credentials."""

_END: Final = re.compile(rb"\n\r?\n")


class Head(NamedTuple):
    """A request line and its headers. The path and the query are still percent-encoded."""

    method: str
    path: str
    query: str
    headers: list[tuple[bytes, bytes]]
    protocol: str = "1.1"

    def values(self, *names: bytes) -> list[bytes]:
        return [value.lower() for name, value in self.headers if name.lower() in names]

    def __bytes__(self) -> bytes:
        target = f"{self.path}?{self.query}" if self.query else self.path
        line = f"{self.method} {target} HTTP/{self.protocol}"
        return b"\r\n".join([line.encode(), *map(b": ".join, self.headers), b"\r\n"])


def parse_head_untrusted(data: bytes | bytearray) -> tuple[Head, bytes] | None:
    """Split ``data`` into a request head and the remaining bytes.

    Returns None if the head is incomplete, and raises RefusedError if it is invalid.
    """
    end = _END.search(data, 0, MAX_HEAD)
    if end is None:
        if len(data) >= MAX_HEAD:
            raise RefusedError(431, "the headers of the request are too large")
        return None
    line, _, headers = bytes(data[: end.end()]).partition(b"\n")
    if re.search(rb"[\0\v\f]|\r[^\n]", headers):  # h11 needs quadratic time to refuse these
        raise RefusedError(400, "a header contains a control character")
    # Scripts may omit the host, or send UTF-8 in the target. h11 would refuse both.
    host = b"" if re.search(rb"(?im)^host:", headers) else b"Host: swarm\n"
    parser = h11.Connection(h11.SERVER)
    parser.receive_data(quote(line, safe=bytes(range(128))).encode() + b"\n" + host + headers)
    try:
        request = parser.next_event()
    except h11.RemoteProtocolError:  # its message may quote a registry's password
        raise RefusedError(400, "malformed request line or header") from None
    assert isinstance(request, h11.Request)  # noqa: S101  # the head is complete
    # The engine ignores a scheme and a host in the target, so routing must too.
    path, _, query = re.sub(r"^[\w+.-]+:(//[^/?]*)?", "", request.target.decode()).partition("?")
    if not path.startswith("/"):
        raise RefusedError(400, "malformed request line: the path must begin with a slash")
    method = request.method.decode()
    protocol = request.http_version.decode()
    head = Head(method, path, query, request.headers.raw_items(), protocol)
    return head, bytes(data[end.end() :])
