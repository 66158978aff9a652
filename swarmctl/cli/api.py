"""A client for the Docker API on the daemon's ``docker.sock``.

It uses no HTTP library, because importing one would take longer than most commands.
"""

from __future__ import annotations

import io
import json
import os
import socket
from collections.abc import Callable, Mapping
from typing import Any, BinaryIO, Final
from urllib.parse import quote, urlencode

from swarm.contract import DOCKER_SOCKET, USER_AGENT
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

CALL_TIMEOUT: Final = 60.0
"""Request timeout in seconds. It allows for the API process starting on the first request."""

SWARM_INFO: Final = "/info?swarm=1"
"""Request path for the swarm section of ``docker info``, without the slow query to the engine."""

NODE_INFO: Final = f"{SWARM_INFO}&local=1"
"""Request path for this node's swarm status, which is available without a manager."""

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
        responses = [self._send("GET", target, None) for target in targets]
        documents = [_json(response) for response in responses]
        return documents if len(targets) > 1 else documents[0]

    def call(
        self,
        method: str,
        target: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
    ) -> Any:
        """Send a request and return the JSON response, or None if the body is empty."""
        return _json(self._send(method, target, body, headers=headers))

    def post(self, target: str, body: object = None, timeout: float = CALL_TIMEOUT) -> None:
        """Send a request whose status alone matters. Podman answers some with plain text."""
        _read(self._send("POST", target, body, timeout))

    def stream(self, target: str) -> BinaryIO:
        """GET a path without a timeout, and return the response body as a stream.

        Reading raises UnavailableError if the stream is cut.
        """
        headers = {"Connection": "close"}
        return _content(self._send("GET", target, None, None, headers, protocol="1.1"))

    def user_header(self) -> tuple[str, str]:
        """Return the HTTP header that names the user for the audit log."""
        # Commands that only read start faster without these.
        from swarm.identity.origin import User
        from swarm.process.user import user_name

        return User(user_name(self.host)).to_metadata()

    def _send(
        self,
        method: str,
        target: str,
        body: object,
        timeout: float | None = CALL_TIMEOUT,
        headers: Mapping[str, str] | None = None,
        *,
        protocol: str = "1.0",
    ) -> BinaryIO:
        """Send a request, and return the response, which the caller must close."""
        data = b"" if body is None else json.dumps(body).encode()
        fields = {"Host": "swarm", "User-Agent": USER_AGENT, "Content-Length": len(data)}
        if data:  # The engine's own routes insist on it.
            fields["Content-Type"] = "application/json"
        if method != "GET":
            fields.update([self.user_header()])
        fields.update(headers or {})
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        head = f"{method} {target} HTTP/{protocol}\r\n{lines}\r\n"
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout)
            try:
                connection.connect(self._socket)
                connection.sendall(head.encode() + data)
            except OSError as error:
                raise self._unreachable() or DaemonUnreachableError.at(self._daemon) from error
            return io.BufferedReader(_Response(connection.dup(), self._unreachable))

    def _unreachable(self) -> SwarmError | None:
        return why_unreachable(self._daemon)


class _Response(io.RawIOBase):
    """Reads a connection. If that ends before the first byte, it raises what ``explain`` finds."""

    def __init__(self, connection: socket.socket, explain: Callable[[], SwarmError | None]) -> None:
        self._connection = connection
        self._explain = explain
        self._has_begun = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            count = self._connection.recv_into(buffer)
        except ConnectionResetError:
            count = 0
        if not count and not self._has_begun and (reason := self._explain()):
            raise reason
        self._has_begun = True
        return count

    def close(self) -> None:
        self._connection.close()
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


def _read(response: BinaryIO) -> bytes:
    try:
        with response:
            return _content(response).read()
    except TimeoutError as error:
        raise UnavailableError("the daemon is not responding") from error


def _json(response: BinaryIO) -> Any:
    data = _read(response)
    try:
        return json.loads(data) if data.strip() else None
    except ValueError as error:
        raise UnavailableError("the daemon's response is incomplete") from error


def _content(response: BinaryIO) -> BinaryIO:
    """Consume a response's headers and return its body stream. Raise if it reports an error."""
    status = response.readline().split(b" ", 2)
    headers = set()
    while line := response.readline().strip():
        headers.add(line.lower())
    if b"transfer-encoding: chunked" in headers:
        response = io.BufferedReader(_Chunks(response))
    if len(status) < 2:
        raise UnavailableError("the daemon closed the connection without responding")
    code = int(status[1])
    if code < 400:
        return response
    with response:
        body = response.read()
    raise _error(code, body)


class _Chunks(io.RawIOBase):
    """Decodes a chunked body. Importing ``http.client`` would slow the command's start."""

    def __init__(self, source: BinaryIO) -> None:
        self._source = source
        self._chunk = io.BytesIO()
        self._is_complete = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not (count := self._chunk.readinto(buffer)) and not self._is_complete:
            size = int(self._source.readline() or b"0", 16)
            self._chunk = io.BytesIO(self._source.read(size))
            if not self._source.readline():
                raise UnavailableError(
                    "the connection to the daemon broke off: run the command again"
                )
            self._is_complete = size == 0
        return count

    def close(self) -> None:
        self._source.close()
        super().close()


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
