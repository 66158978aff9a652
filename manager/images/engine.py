"""A blocking client that exports images through the Docker API."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError, UnavailableError
from swarm.images.blobs import CHUNK_BYTES

SILENCE_SECONDS: Final = 1800.0
"""Read timeout. Some engines write the whole archive to disk before they send its first byte."""

_IMAGE: Final = re.compile(r"[\w\[][\w.:/@\[\]-]{0,511}", re.ASCII)
_BROKEN: Final = (
    ConnectionError,
    TimeoutError,
    http.client.HTTPException,
    json.JSONDecodeError,
    tarfile.TarError,
)


class EngineExport:
    """Reads images from the Docker API on a Unix socket. Another thread may call :meth:`abort`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._socket: socket.socket | None = None

    def inspect(self, image: str) -> Any:
        """Return the engine's description of an image, or raise NotFoundError."""
        if not _IMAGE.fullmatch(image) or ".." in image:
            raise InvalidArgumentError(f"{image[:256]!r} is not the name or ID of an image")
        with self._get(image, "json") as response:
            return json.load(response)

    @contextlib.contextmanager
    def save(self, image_id: str) -> Iterator[tarfile.TarFile]:
        """Yield the output of ``docker save``, which can be read once from start to end."""
        with (
            self._get(image_id, "get") as response,
            tarfile.open(fileobj=response, mode="r|", bufsize=CHUNK_BYTES) as archive,
        ):
            yield archive

    def abort(self) -> None:
        """Make the current request fail."""
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def _get(self, image: str, action: str) -> Iterator[http.client.HTTPResponse]:
        with socket.socket(socket.AF_UNIX) as sock:
            self._socket = sock
            sock.settimeout(SILENCE_SECONDS)
            if sock.connect_ex(str(self._path)):
                raise UnavailableError(f"the Docker API at {self._path} is not available")
            try:
                sock.sendall(
                    f"GET /images/{image}/{action} HTTP/1.0\r\nHost: swarm\r\n\r\n".encode()
                )
                with http.client.HTTPResponse(sock) as response:
                    response.begin()
                    _check_status(response, image)
                    yield response
            except _BROKEN as error:
                raise UnavailableError(
                    f"the engine stopped exporting the image ({error}): push it again"
                ) from error


def _check_status(response: http.client.HTTPResponse, image: str) -> None:
    if response.status == http.client.OK:
        return
    reason = response.read(4096).decode(errors="replace").strip()
    with contextlib.suppress(ValueError, KeyError, TypeError):
        reason = json.loads(reason)["message"]
    if response.status == http.client.NOT_FOUND:
        raise NotFoundError(
            f"this manager's engine cannot find {image} ({reason}): build or pull it here first"
        )
    raise PreconditionError(f"cannot read the image {image}: {reason}")
