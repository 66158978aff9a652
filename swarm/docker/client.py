"""A client of the Engine API that Docker and Podman serve on a Unix socket."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from pathlib import Path
from typing import Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler
from yarl import URL

from swarm.docker import sockets
from swarm.errors import SwarmError, UnavailableError

ANSWER_BYTES: Final = 64 << 20
LINE_BYTES: Final = 1 << 20

_ENDLESS: Final = aiohttp.ClientTimeout(total=None)


class EngineError(SwarmError):
    """The engine has rejected a call."""

    status = "FAILED_PRECONDITION"

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class _Connector(aiohttp.UnixConnector):
    """Connects to an engine, unless that would undo the operator's stop."""

    async def _create_connection(self, *_args: Any, **_kwargs: Any) -> ResponseHandler:
        try:
            sock = await sockets.connect(Path(self.path))
        except OSError as error:
            raise aiohttp.ClientConnectionError(error.strerror) from error
        loop = asyncio.get_running_loop()
        _, protocol = await loop.create_unix_connection(lambda: ResponseHandler(loop), sock=sock)
        return protocol


class Engine:
    """An HTTP client for the Docker or Podman engine on a Unix socket.

    Methods raise UnavailableError if the engine does not respond.

    With ``chunked=False``, the client uses HTTP/1.0. That is faster for logs, where each line would
    be a separate chunk.
    """

    def __init__(self, path: Path, *, timeout: float | None = 30.0, chunked: bool = True) -> None:
        self.path = path
        self._http = aiohttp.ClientSession(
            "http://engine",
            connector=_Connector(str(path), limit=0, force_close=not chunked),
            timeout=aiohttp.ClientTimeout(total=timeout),
            read_bufsize=LINE_BYTES,
            version=aiohttp.HttpVersion11 if chunked else aiohttp.HttpVersion10,
        )

    async def close(self) -> None:
        await self._http.close()

    async def call(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109  # aiohttp enforces it
    ) -> Any:  # JSON
        """Send a request and return the decoded JSON response, or None if the body is empty.

        Raises:
            EngineError: the engine rejected the call; its message is for users.
        """
        limit = aiohttp.ClientTimeout(total=timeout) if timeout is not None else None
        async with self._request(method, path, body, query, headers, limit) as response:
            data = await _read(response)
            if data.strip() in {b"", b"OK"}:  # Podman sends "OK".
                return None
            try:
                return json.loads(data)
            except ValueError as error:
                raise EngineError(
                    response.status, f"the engine's response to {path} is not JSON: {data!r:.80}"
                ) from error

    async def ping(self) -> Mapping[str, str]:
        """Ping the engine and return the response headers, such as the API and builder versions."""
        async with self._request("GET", "/_ping", None, None, None, None) as response:
            return response.headers

    async def forward(self, method: str, path: str, body: object) -> tuple[int, str, bytes]:
        """Forward a request and return the response's status, content type and body.

        An error status does not raise an exception.

        Args:
            method: GET, POST or DELETE.
            path: the URL-encoded path and query string.
            body: JSON, or None.
        """
        self._require_open()
        url = URL(path, encoded=True)
        try:
            async with self._http.request(method, url, json=body) as response:
                data = await _read(response)
                return response.status, response.headers.get("Content-Type", ""), data
        except (TimeoutError, aiohttp.ClientError) as error:
            raise self._unavailable(error) from error

    @contextlib.asynccontextmanager
    async def stream(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> AsyncIterator[aiohttp.StreamReader]:
        """Open a streaming response, such as events or logs, without a read timeout."""
        async with self._request(method, path, body, query, headers, _ENDLESS) as response:
            yield response.content

    async def events(
        self, filters: Mapping[str, list[str]], *, since: float | None = None
    ) -> AsyncGenerator[dict[str, Any]]:
        """Yield engine events until the connection closes, optionally from Unix time ``since``."""
        query = {"filters": json.dumps(filters)}
        if since is not None:
            query["since"] = f"{since:.6f}"
        async with self.stream("GET", "/events", query=query) as content:
            async for line in content:
                if line.strip():
                    yield json.loads(line)

    @contextlib.asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        body: object,
        query: Mapping[str, str] | None,
        headers: Mapping[str, str] | None,
        timeout: aiohttp.ClientTimeout | None,  # noqa: ASYNC109  # aiohttp enforces it
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        self._require_open()
        options: dict[str, Any] = {} if timeout is None else {"timeout": timeout}
        if body is not None:
            options["data" if isinstance(body, bytes | AsyncIterator) else "json"] = body
        try:
            async with self._http.request(
                method, path, params=query, headers=headers, **options
            ) as response:
                if response.status >= 400:
                    raise EngineError(response.status, error_message(await _read(response)))
                yield response
        except (TimeoutError, aiohttp.ClientError) as error:
            raise self._unavailable(error) from error

    def _require_open(self) -> None:
        if self._http.closed:
            raise UnavailableError(f"the connection to the engine at {self.path} is closed")

    def _unavailable(self, error: Exception) -> UnavailableError:
        if isinstance(error, TimeoutError):
            return UnavailableError(f"the container engine at {self.path} is not responding")
        return UnavailableError(f"the container engine at {self.path} is not available: {error}")


async def _read(response: aiohttp.ClientResponse) -> bytes:
    data = bytearray()
    async for chunk in response.content.iter_any():
        data += chunk
        if len(data) > ANSWER_BYTES:
            raise EngineError(
                response.status, f"the engine's response is larger than {ANSWER_BYTES} bytes"
            )
    return bytes(data)


def error_message(data: bytes) -> str:
    """Extract the message from the body of an Engine API error response."""
    try:
        return str(json.loads(data)["message"])
    except (ValueError, KeyError, TypeError):
        return data.decode("utf-8", "replace").strip() or "the engine gave no reason"
