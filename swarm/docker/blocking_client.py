"""Sends requests to a Docker API without an event loop."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Mapping
from http.client import HTTPConnection, HTTPResponse

from swarm.contract import USER_AGENT


class Request:
    """A request on a connected socket. Several can be sent before any response is read.

    The caller closes the socket and the response. The connection lasts until both are closed.
    Methods raise OSError or ``http.client.HTTPException``.
    """

    def __init__(
        self,
        sock: socket.socket,
        method: str,
        target: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Send the request."""
        self._connection = HTTPConnection("swarm")
        self._connection.sock = sock
        fields = {"User-Agent": USER_AGENT, "Connection": "close", **(headers or {})}
        # A server may refuse a request before it has read the body. Its response says why.
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            self._connection.request(method, target, body, fields)

    def response(self) -> HTTPResponse:
        """Wait for the response's status and headers."""
        return self._connection.getresponse()
