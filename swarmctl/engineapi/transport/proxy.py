"""A reverse proxy that forwards one request to an upstream server, usually the host's engine.

Bodies are relayed with their original framing, because some clients expect one JSON document per
chunk. Each request has an upstream connection of its own, and the bytes that follow a request are
relayed only if the server turns the connection into a tunnel, as for terminals and BuildKit.
An HTTP/2 connection, on which Docker 29.2 and later serve BuildKit, is a tunnel from its start.

Whenever a relay waits, all of its state is in the exchange and the two streams. So another process
can continue it (``succession``).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

import h11

from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport import framing
from swarmctl.engineapi.transport.exchange import NO_BODY_STATUSES, Exchange, never
from swarmctl.engineapi.transport.head import Head, read_head
from swarmctl.engineapi.transport.streams import Stream, race

HALF_CLOSE_SECONDS: Final = 1.0
"""Delay before a client's half-close is passed on, which makes the engine cancel the request."""

_SWITCHING_PROTOCOLS: Final = 101


async def forward(
    exchange: Exchange, head: Head, upstream: socket.socket, *, is_movable: bool = True
) -> None:
    """Send a request upstream with the given head, relay the response, and close ``upstream``.

    ``is_movable`` must be false if the server ends with this process.
    """
    if exchange.is_response_started:
        upstream.close()
        raise ConnectionAbortedError("only a handler can resume a handler's stream")
    # Go ignores Transfer-Encoding in HTTP/1.0, so it could read the body as a second request.
    has_ambiguous_body = head.protocol == "1.0" and bool(head.values(b"transfer-encoding"))
    if exchange.head.is_http2:
        head = exchange.head
        exchange.start_response()
    elif has_ambiguous_body or b"upgrade" not in head.tokens(b"connection"):
        others = head.without(b"connection").headers
        head = head._replace(headers=[*others, (b"Connection", b"close")])
    exchange.position = {"is_tunnel": head.is_http2, "body": None}
    await relay(exchange, Stream(upstream, unsent=bytes(head)), is_movable=is_movable)


async def relay(exchange: Exchange, upstream: Stream, *, is_movable: bool = True) -> None:
    """Continue a forwarded request from its position, and close ``upstream``."""
    directions = _Relay(exchange, upstream)
    exchange.upstream = upstream
    exchange.can_move = directions.can_move if is_movable else never
    try:
        await race(directions.send_request(), directions.send_response())
    finally:
        exchange.can_move = never
        upstream.socket.close()


class _Relay:
    """Relays both directions at once, since a server may respond before an upload has ended."""

    def __init__(self, exchange: Exchange, upstream: Stream) -> None:
        self._exchange = exchange
        self._client = exchange.client
        self._upstream = upstream
        self._is_reading_head = False
        self._tunnel = asyncio.Event()
        if exchange.position["is_tunnel"]:
            self._tunnel.set()

    def can_move(self) -> bool:
        """Return whether no parser holds a part of the request or the response."""
        is_uploading = not (self._exchange.is_request_complete or self._tunnel.is_set())
        return not is_uploading and not self._is_reading_head

    async def send_request(self) -> None:
        """Relay the request and any input for a tunnel. Return when the client has gone."""
        # A server that stops reading may still have sent a response.
        with contextlib.suppress(ConnectionError):
            await self._upstream.flush()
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
        await self._client.flush()
        if not exchange.is_response_started:
            await self._send_head()
        body: framing.Body | None = exchange.position["body"]
        if body is None:
            await _copy(self._upstream, self._client)
        else:
            while not framing.is_complete(body):
                data = await self._upstream.read()
                if not data:
                    raise ConnectionResetError("the response is incomplete")
                framing.advance(body, data)
                await self._client.write(data)
        exchange.is_response_complete = True

    async def _send_head(self) -> None:
        exchange = self._exchange
        raw_head, response = await self._read_final_head()
        headers = dict(response.headers)
        is_upgrade = response.status_code == _SWITCHING_PROTOCOLS
        body = None
        if is_upgrade:
            pass
        elif exchange.head.method == "HEAD" or response.status_code in NO_BODY_STATUSES:
            body = framing.fixed_body(0)
        elif b"transfer-encoding" in headers:
            body = framing.chunked_body()
        elif b"content-length" in headers:
            body = framing.fixed_body(int(headers[b"content-length"]))

        if body is None:  # The response lasts as long as the connection.
            exchange.keep_alive = False
            exchange.start_response()
            # "attach" and "exec" take over the connection even if the client asks for no upgrade.
            if is_upgrade or exchange.head.method == "POST":
                self._tunnel.set()
        else:
            raw_head = _replace_connection(raw_head, exchange.start_response())
        exchange.position = {"is_tunnel": self._tunnel.is_set(), "body": body}
        await self._client.write(raw_head)

    async def _read_final_head(self) -> tuple[bytes, h11.Response | h11.InformationalResponse]:
        """Return the head of the response, after relaying interim ones such as 100 Continue."""
        while True:
            # h11 accepts a response only after a request, and status 101 only after an offer.
            parser = h11.Connection(h11.CLIENT)
            offer = [("Host", "engine"), ("Upgrade", "tcp")]
            parser.send(h11.Request(method="GET", target="/", headers=offer))
            await self._upstream.wait_readable()
            self._is_reading_head = True
            try:
                raw_head = await read_head(self._upstream)
                parser.receive_data(raw_head)
                response = parser.next_event()
            except (RefusedError, h11.RemoteProtocolError):
                raise RefusedError(503, "the container engine sent no valid response") from None
            self._is_reading_head = False
            assert isinstance(response, h11.Response | h11.InformationalResponse)  # noqa: S101
            if isinstance(response, h11.Response) or response.status_code == _SWITCHING_PROTOCOLS:
                return raw_head, response
            await self._client.write(raw_head)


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
