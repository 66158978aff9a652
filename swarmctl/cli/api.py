"""A client for the Docker API on the daemon's ``docker.sock``."""

from __future__ import annotations

import contextlib
import io
import json
import os
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, BinaryIO, Final
from urllib.parse import quote, urlencode

from swarm.contract import DOCKER_SOCKET
from swarm.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    StaleError,
    SwarmError,
    UnavailableError,
    error_of,
)
from swarm.process.daemon_socket import DaemonUnreachableError, socket_path, why_unreachable
from swarm.process.footprint import hidden_module

# http.client loads ssl if it can, which adds 6 ms to every command. No command uses it for HTTPS.
with hidden_module("ssl"):
    from http.client import HTTPException, HTTPResponse

    from swarm.docker.blocking_client import Request

CALL_TIMEOUT: Final = 60.0
"""Request timeout in seconds. It allows for the API process starting on the first request."""

SWARM_INFO: Final = "/info?swarm=1"
"""Request path for the swarm section of ``docker info``, without the slow query to the engine."""

NODE_INFO: Final = f"{SWARM_INFO}&local=1"
"""Request path for this node's swarm status, which is available without a manager."""

_INCOMPLETE: Final = "the daemon's response is incomplete"
_ERRORS: Final[Mapping[int, type[SwarmError]]] = {
    400: InvalidArgumentError,
    404: NotFoundError,
    409: ConflictError,
    503: UnavailableError,
}


class Api:
    """A client for the Docker API of the daemon at ``host``, a ``unix://`` or ``ssh://`` URL.

    The default comes from :func:`swarm.process.daemon_socket.socket_path`. Methods raise
    DaemonUnreachableError if the daemon is not running, and another SwarmError if a request fails.
    """

    def __init__(self, host: str | None = None) -> None:
        self.host = host
        self._daemon = socket_path(host)
        self._socket = f"{self._daemon.rpartition('/')[0]}/{DOCKER_SOCKET}"
        self.address = f"unix://{self._socket}"
        """The value for ``DOCKER_HOST``, while this process runs."""

    def get(self, *targets: str) -> Any:
        """GET a path and return its JSON.

        Several paths are fetched concurrently and give a list.
        """
        documents = self._get_all(targets, sent=[])
        return documents if len(targets) > 1 else documents[0]

    def call(
        self,
        method: str,
        target: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Any:
        """Send a request and return the JSON response, or None if the body is empty."""
        with self._send(method, target, body, headers=headers) as request:
            return _json(self._read(request))

    def post(self, target: str, body: object = None, timeout: float = CALL_TIMEOUT) -> None:
        """Send a request whose status alone matters. Podman answers some with plain text."""
        with self._send("POST", target, body, timeout) as request:
            self._read(request)

    def stream(self, target: str) -> BinaryIO:
        """GET a path without a timeout, and return the response body as a stream.

        Reading raises UnavailableError if the stream is cut.
        """
        with self._send("GET", target, timeout=None) as request:
            return io.BufferedReader(_Stream(self._response(request)))

    def user_header(self) -> tuple[str, str]:
        """Return the HTTP header that names the user for the audit log."""
        # Commands that only read start faster without these.
        from swarm.identity.origin import User
        from swarm.process.user import user_name

        return User(user_name(self.host)).to_metadata()

    def _get_all(self, targets: Sequence[str], sent: list[Request]) -> list[Any]:
        """Send the remaining requests, and then read all responses in their order."""
        # ExitStack would do, but in Python 3.15 it imports inspect, which slows every command.
        if not targets:
            return [_json(self._read(request)) for request in sent]
        with self._send("GET", targets[0]) as request:
            return self._get_all(targets[1:], [*sent, request])

    @contextlib.contextmanager
    def _send(
        self,
        method: str,
        target: str,
        body: object = None,
        timeout: float | None = CALL_TIMEOUT,
        headers: Mapping[str, str] | None = None,
    ) -> Iterator[Request]:
        """Send a request, and translate the errors of reading its response within the block."""
        fields = dict(headers or {})
        data = None
        if body is not None:
            data = json.dumps(body).encode()
            fields["Content-Type"] = "application/json"  # The engine's own routes insist on it.
        if method != "GET":
            fields.update([self.user_header()])
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout)
            try:
                connection.connect(self._socket)
                request = Request(connection, method, target, data, fields)
            except OSError as error:
                reason = why_unreachable(self._daemon)
                raise reason or DaemonUnreachableError.at(self._daemon) from error
            try:
                yield request
            except TimeoutError as error:
                raise UnavailableError("the daemon is not responding") from error
            except (HTTPException, ConnectionError) as error:
                raise UnavailableError(_INCOMPLETE) from error

    def _response(self, request: Request) -> HTTPResponse:
        """Return a response whose body is still to be read. Raise if it reports an error."""
        try:
            response = request.response()
        except ConnectionError as error:
            silence = UnavailableError("the daemon closed the connection without responding")
            raise why_unreachable(self._daemon) or silence from error
        if response.status < 400:
            return response
        with response:
            raise _error(response.status, response.read())

    def _read(self, request: Request) -> bytes:
        with self._response(request) as response:
            return response.read()


class _Stream(io.RawIOBase):
    """A response's body, which raises UnavailableError if it is cut."""

    def __init__(self, response: HTTPResponse) -> None:
        self._response = response

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            return self._response.readinto1(buffer)
        except (HTTPException, ConnectionError) as error:
            raise UnavailableError(
                "the connection to the daemon broke off: run the command again"
            ) from error

    def close(self) -> None:
        self._response.close()
        super().close()


def path(*parts: str, **query: object) -> str:
    """Build a URL path and query string. Dictionaries and lists are encoded as JSON."""
    text = "/" + "/".join(quote(os.fsencode(part), safe="") for part in parts)
    values = {}
    for name, value in query.items():
        if isinstance(value, str | int):
            values[name] = value
        else:
            values[name] = json.dumps(value)
    return f"{text}?{urlencode(values, errors='surrogateescape')}" if values else text


def _json(data: bytes) -> Any:
    try:
        return json.loads(data) if data.strip() else None
    except ValueError as error:
        raise UnavailableError(_INCOMPLETE) from error


def _error(status: int, body: bytes) -> SwarmError:
    """Convert an error response to an exception, based on its ``code`` or its HTTP status."""
    try:
        refusal = json.loads(body)
        text = refusal.get("detail") or refusal["message"]
    except (ValueError, KeyError, AttributeError):
        refusal = {}
        text = body.decode(errors="replace").strip() or f"HTTP status {status}"
    if refusal.get("code") == "STALE_VERSION":
        return StaleError(text)
    error = error_of(refusal.get("code", ""), text)
    if type(error) is SwarmError:  # the code is missing or unknown
        return _ERRORS.get(status, SwarmError)(text)
    return error
