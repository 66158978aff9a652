"""One HTTP request and its response, on a persistent connection."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from email.utils import formatdate
from functools import cached_property, lru_cache
from http.client import responses as reasons
from typing import Any, Final
from urllib.parse import parse_qsl

import h11

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.head import CACHED_HEADS, MAX_CACHED_HEAD, Head
from swarmctl.engineapi.transport.responses import Response, StreamResponse, answer
from swarmctl.engineapi.transport.streams import ClientStream, Stream, race
from swarmctl.engineapi.versions import VERSION, text

MAX_BODY: Final = 4 << 20
"""Maximum request body size in bytes for our handlers. It fits a 1 MB config in base64."""

MAX_PARAMETERS: Final = 10_000
"""Maximum number of query parameters for our handlers."""

DISCARD_SECONDS: Final = 1.0
"""Timeout for draining an unused request body, so that the connection can be reused."""

NO_BODY_STATUSES: Final = frozenset({204, 304})

_COMMON_HEADERS: Final = {"Api-Version": text(VERSION), "Ostype": "linux", "Server": "Overswarm"}


def never() -> bool:
    return False


class Exchange:
    """Reads the body of a request, and sends its response.

    Args:
        client: the connection, positioned after the request's head.
        head: the request line and headers.
        parser: the parser that has read the head, or None if there is no body.

    Attributes:
        keep_alive: whether another request may follow on the connection.
        is_request_complete: whether the whole request body has been read.
        is_response_started: whether it is too late to send an error response.
        is_response_complete: whether the whole response has been sent.
        follows: whether the response waits for future data, which the client can ask for again.
        reconnects: whether the client asks again by itself if the response breaks off.
        can_move: returns whether another process could continue the request at this moment. It
            would get the next three attributes.
        position: how far the response has got, as JSON. Its keys are up to the handler or proxy.
        upstream: the connection to the server to which the request is being forwarded.
        lock: the descriptor of a file that stays locked for as long as the request lasts.
    """

    def __init__(self, client: ClientStream, head: Head, parser: h11.Connection | None) -> None:
        self.client = client
        self.head = head
        options = head.tokens(b"connection")
        if head.protocol == "1.0":
            self.keep_alive = b"keep-alive" in options
        else:
            self.keep_alive = b"close" not in options
        if head.values(b"transfer-encoding"):
            # Programs may disagree about where such a request ends (RFC 9112, 6.1 and 6.3).
            is_ambiguous = head.protocol == "1.0" or bool(head.values(b"content-length"))
            self.keep_alive &= not is_ambiguous
            self.head = head.without(b"content-length")
        self.keep_alive &= not head.is_http2
        self._parser = parser
        self.is_request_complete = parser is None
        self.is_response_started = False
        self.is_response_complete = False
        self.follows = False
        self.reconnects = False
        self.can_move: Callable[[], bool] = never
        self.position: dict[str, Any] = {}
        self.upstream: Stream | None = None
        self.lock: int | None = None

    # The request

    @cached_property
    def query(self) -> Mapping[str, str]:
        """The first value of each query parameter."""
        query = self.head.query
        return _parse_short_query(query) if len(query) <= MAX_CACHED_HEAD else _parse_query(query)

    @property
    def _awaits_continue(self) -> bool:
        return self._parser is not None and self._parser.they_are_waiting_for_100_continue

    async def read_body(self) -> bytes:
        """Read the request body. Raise RefusedError if it is malformed or exceeds ``MAX_BODY``."""
        if self._awaits_continue:
            await self.client.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        body = bytearray()
        while not self.is_request_complete:
            _, content = self.parse_body(await self.client.read())
            body += content
            if len(body) > MAX_BODY:
                self.keep_alive = False
                raise RefusedError(413, f"the request is larger than {MAX_BODY} bytes")
        return bytes(body)

    def parse_body(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the part of ``data`` that belongs to the body, with and without its framing.

        The rest is pushed back, for the next request.

        Raises:
            RefusedError: the body is malformed or ends early.
        """
        assert self._parser is not None  # noqa: S101  # the request is incomplete
        self._parser.receive_data(data)
        content = []
        try:
            event = self._parser.next_event()
            while isinstance(event, h11.Data):
                content.append(event.data)
                event = self._parser.next_event()
        except h11.RemoteProtocolError:
            self.keep_alive = False
            raise RefusedError(400, "the request body is incomplete or malformed") from None
        if isinstance(event, h11.EndOfMessage):
            self.is_request_complete = True
            rest, _ = self._parser.trailing_data
            self.client.unread(rest)
            data = data[: len(data) - len(rest)]
        return data, b"".join(content)

    def ignore_body(self) -> None:
        """Treat the request as having no body. If it has one, no further request is read."""
        if not self.is_request_complete:
            self.is_request_complete = True
            self.keep_alive = False

    async def _discard_body(self) -> None:
        if self.is_request_complete or not self.keep_alive:
            return
        if not self._awaits_continue:
            with contextlib.suppress(RefusedError, TimeoutError):
                async with asyncio.timeout(DISCARD_SECONDS):
                    await self.read_body()

    # The response

    def start_response(self) -> dict[str, str]:
        """Mark the response as started, and return its ``Connection`` header if it needs one."""
        self.is_response_started = True
        if not self.is_request_complete:
            self.keep_alive = False
        if self.head.protocol == "1.0":
            return {"Connection": "keep-alive"} if self.keep_alive else {}
        return {} if self.keep_alive else {"Connection": "close"}

    async def send(self, response: Response | StreamResponse) -> None:
        """Send a handler's response. Raise ConnectionError if the client has gone."""
        await self._discard_body()
        if isinstance(response, StreamResponse):
            await self._send_stream(response)
        elif not self.is_response_started:  # Otherwise a resumed stream has failed, and breaks off.
            await self._send_whole(response)

    async def _send_whole(self, response: Response) -> None:
        headers = response.headers | self.start_response()
        if response.status not in NO_BODY_STATUSES:
            headers["Content-Length"] = str(len(response.body))
        body = b"" if self.head.method == "HEAD" else response.body
        await self.client.write(_format_head(self.head.protocol, response.status, headers) + body)
        self.is_response_complete = True

    async def _send_stream(self, response: StreamResponse) -> None:
        is_chunked = self.head.protocol != "1.0"
        headers = {"Content-Type": response.content_type}
        if is_chunked:
            headers["Transfer-Encoding"] = "chunked"
        else:
            self.keep_alive = False
        if not self.is_response_started:
            headers |= self.start_response()
            await self.client.write(_format_head(self.head.protocol, 200, headers))
        writing = asyncio.Lock()
        writers = 0

        async def write(data: bytes) -> None:
            nonlocal writers
            if data and is_chunked:
                data = b"%x\r\n%b\r\n" % (len(data), data)
            writers += 1
            async with writing:
                await self.client.write(data)
            writers -= 1

        async def wait_for_half_close() -> None:
            await self.client.half_closed.wait()
            await writing.acquire()  # End the stream between two chunks.

        if response.follows:
            self.follows = True
            # What a slow client has yet to read may no longer be available to another process.
            self.can_move = lambda: response.is_resumable and not writers
            try:
                await race(response.produce(write), wait_for_half_close())
            finally:
                self.can_move = never
        else:
            await response.produce(write)
        if is_chunked:
            await self.client.write(b"0\r\n\r\n")
        self.is_response_complete = True


def _parse_query(encoded: str) -> Mapping[str, str]:
    try:
        pairs = parse_qsl(encoded, keep_blank_values=True, max_num_fields=MAX_PARAMETERS)
    except ValueError:
        raise RefusedError(400, f"the URL has more than {MAX_PARAMETERS} parameters") from None
    query: dict[str, str] = {}
    for name, value in pairs:
        query.setdefault(name, value)
    return query


_parse_short_query: Final = lru_cache(CACHED_HEADS)(_parse_query)


@lru_cache(1)
def _format_date(second: int) -> str:
    return formatdate(second, usegmt=True)


def format_refusal(error: RefusedError) -> bytes:
    """Serialise an error as the last response on a connection."""
    response = answer(error.body, error.code)
    headers = response.headers | {"Content-Length": str(len(response.body)), "Connection": "close"}
    return _format_head("1.1", response.status, headers) + response.body


def _format_head(protocol: str, status: int, headers: dict[str, str]) -> bytes:
    lines = [f"HTTP/{protocol} {status} {reasons.get(status, '')}"]
    for name, value in (_COMMON_HEADERS | headers).items():
        lines.append(f"{name}: {value}")
    lines.append(f"Date: {_format_date(int(time.time()))}")
    return "\r\n".join(lines).encode() + b"\r\n\r\n"
