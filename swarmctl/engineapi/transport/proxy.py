"""A reverse proxy that forwards one request to an upstream server, usually the host's engine.

Bodies are relayed with their original framing, because some clients expect one JSON document per
chunk. Each request has an upstream connection of its own, and the bytes that follow a request are
relayed only if the server turns the connection into a tunnel, as for terminals and BuildKit.
An HTTP/2 connection, on which Docker 29.2 and later serve BuildKit, is a tunnel from its start.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

import h11

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.exchange import NO_BODY_STATUSES, Exchange
from swarmctl.engineapi.transport.head import Head, read_head
from swarmctl.engineapi.transport.streams import Stream, race

HALF_CLOSE_SECONDS: Final = 1.0
"""Delay before a client's half-close is passed on, which makes the engine cancel the request."""

_SWITCHING_PROTOCOLS: Final = 101


async def forward(exchange: Exchange, head: Head, upstream: socket.socket) -> None:
    """Send a request upstream with the given head, relay the response, and close ``upstream``."""
    if exchange.head.is_http2:
        with upstream:
            await _relay_http2(exchange, Stream(upstream))
        return
    # Go ignores Transfer-Encoding in HTTP/1.0, so it could read the body as a second request.
    has_ambiguous_body = head.protocol == "1.0" and bool(head.values(b"transfer-encoding"))
    if has_ambiguous_body or b"upgrade" not in head.tokens(b"connection"):
        others = head.without(b"connection").headers
        head = head._replace(headers=[*others, (b"Connection", b"close")])
    with upstream:
        relay = _Relay(exchange, Stream(upstream))
        await race(relay.send_request(head), relay.send_response())


async def _relay_http2(exchange: Exchange, upstream: Stream) -> None:
    """Relay a connection unchanged, until the server closes it or the client has gone."""
    client = exchange.client

    async def send() -> None:
        with contextlib.suppress(ConnectionError):  # The server may still have sent its refusal.
            await _copy(client, upstream)
            upstream.write_eof()
        await client.closed.wait()

    exchange.start_response()
    client.unread(bytes(exchange.head))
    await race(send(), _copy(upstream, client))
    exchange.is_response_complete = True


class _Relay:
    """Relays both directions at once, since a server may respond before an upload has ended."""

    def __init__(self, exchange: Exchange, upstream: Stream) -> None:
        self._exchange = exchange
        self._client = exchange.client
        self._upstream = upstream
        self._tunnel = asyncio.Event()

    async def send_request(self, head: Head) -> None:
        """Relay the request and any input for a tunnel. Return when the client has gone."""
        # A server that stops reading may still have sent a response.
        with contextlib.suppress(ConnectionError):
            await self._upstream.write(bytes(head))
            await self._send_body()
            await race(self._tunnel.wait(), self._client.closed.wait(), self._wait_for_half_close())
            if self._tunnel.is_set():
                await _copy(self._client, self._upstream)
            self._upstream.write_eof()
        await self._client.closed.wait()

    async def _send_body(self) -> None:
        while not self._exchange.is_request_complete:
            data = await self._client.read()
            if self._tunnel.is_set():  # dockerode announces a body, but then sends raw input.
                self._client.unread(data)
                return
            framed, _ = self._exchange.parse_body(data)
            await self._upstream.write(framed)

    async def _wait_for_half_close(self) -> None:
        await self._client.half_closed.wait()
        await asyncio.sleep(HALF_CLOSE_SECONDS)
        pending = await self._client.read()
        if pending:  # This is either input for a tunnel that is yet to open, or the next request.
            self._client.unread(pending)
            await self._tunnel.wait()

    async def send_response(self) -> None:
        """Relay the response. Raise ConnectionError if either side closes before its end."""
        exchange = self._exchange
        raw_head, response = await self._read_final_head()
        headers = dict(response.headers)
        is_upgrade = response.status_code == _SWITCHING_PROTOCOLS
        body: _FixedBody | _ChunkedBody | None = None
        if is_upgrade:
            pass
        elif exchange.head.method == "HEAD" or response.status_code in NO_BODY_STATUSES:
            body = _FixedBody(0)
        elif b"transfer-encoding" in headers:
            body = _ChunkedBody()
        elif b"content-length" in headers:
            body = _FixedBody(int(headers[b"content-length"]))

        if body is None:  # The response lasts as long as the connection.
            exchange.keep_alive = False
            exchange.start_response()
            # "attach" and "exec" take over the connection even if the client asks for no upgrade.
            if is_upgrade or exchange.head.method == "POST":
                self._tunnel.set()
            await self._client.write(raw_head)
            await _copy(self._upstream, self._client)
        else:
            await self._client.write(_replace_connection(raw_head, exchange.start_response()))
            while not body.is_complete:
                data = await self._upstream.read()
                if not data:
                    raise ConnectionResetError("the response is incomplete")
                body.feed(data)
                await self._client.write(data)
        exchange.is_response_complete = True

    async def _read_final_head(self) -> tuple[bytes, h11.Response | h11.InformationalResponse]:
        """Return the head of the response, after relaying interim ones such as 100 Continue."""
        while True:
            # h11 accepts a response only after a request, and status 101 only after an offer.
            parser = h11.Connection(h11.CLIENT)
            offer = [("Host", "engine"), ("Upgrade", "tcp")]
            parser.send(h11.Request(method="GET", target="/", headers=offer))
            try:
                raw_head = await read_head(self._upstream)
                parser.receive_data(raw_head)
                response = parser.next_event()
            except (RefusedError, h11.RemoteProtocolError):
                raise RefusedError(503, "the container engine sent no valid response") from None
            assert isinstance(response, h11.Response | h11.InformationalResponse)  # noqa: S101
            if isinstance(response, h11.Response) or response.status_code == _SWITCHING_PROTOCOLS:
                return raw_head, response
            await self._client.write(raw_head)


class _FixedBody:
    """Finds the end of a response body of known length."""

    def __init__(self, length: int) -> None:
        self._remaining = length

    @property
    def is_complete(self) -> bool:
        return self._remaining <= 0

    def feed(self, data: bytes) -> None:
        self._remaining -= len(data)


class _ChunkedBody:
    """Finds the end of a chunked response body from a trusted server.

    It skips the chunks instead of decoding them with h11, because a log has one for every line.
    """

    def __init__(self) -> None:
        self.is_complete = False
        self._in_trailers = False
        self._partial_line = b""
        self._to_skip = 0

    def feed(self, data: bytes) -> None:
        data = self._partial_line + data
        position = self._to_skip
        while (end := data.find(b"\r\n", position)) >= 0:
            line = data[position:end]
            position = end + 2
            if self._in_trailers:
                self.is_complete = not line
                continue
            size = int(line.partition(b";")[0], 16)
            if size:
                position += size + 2
            else:
                self._in_trailers = True
        self._partial_line = data[position:]
        self._to_skip = max(position - len(data), 0)


def _replace_connection(raw_head: bytes, headers: dict[str, str]) -> bytes:
    """Replace the ``Connection`` header in the head of a response."""
    lines = []
    for line in raw_head.splitlines():
        if line and not line.lower().startswith(b"connection:"):
            lines.append(line)
    for name, value in headers.items():
        lines.append(f"{name}: {value}".encode())
    return b"\r\n".join(lines) + b"\r\n\r\n"


async def _copy(source: Stream, target: Stream) -> None:
    while data := await source.read():
        await target.write(data)
