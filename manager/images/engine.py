"""A blocking client that describes and exports images through the Docker API."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from swarm.docker import sockets
from swarm.docker.activation import users_command
from swarm.docker.blocking_client import Request
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError, UnavailableError
from swarm.images.blobs import CHUNK_BYTES
from swarm.images.inspection import inspect_image
from swarm.images.reference import architecture_of

SILENCE_SECONDS: Final = 1800.0
"""Read timeout. Some engines write the whole archive to disk before they send its first byte."""

_IMAGE: Final = re.compile(r"[\w\[][\w.:/@\[\]-]{0,511}", re.ASCII)
_PLATFORM: Final = re.compile(r"([a-z0-9]{1,32})(?:/(\w{1,32})(?:/([\w.]{1,32}))?)?", re.ASCII)
_BROKEN: Final = (
    ConnectionError,
    TimeoutError,
    http.client.HTTPException,
    json.JSONDecodeError,
    tarfile.TarError,
)


class Platform(NamedTuple):
    """The platform of an image, such as ``linux/arm/v7``."""

    os: str
    architecture: str
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(filter(None, self))

    @classmethod
    def parse(cls, text: str) -> Platform:
        """Parse ``[OS/]ARCHITECTURE[/VARIANT]``. ``linux`` alone has no architecture."""
        match = _PLATFORM.fullmatch(text.lower())
        if match is None:
            raise InvalidArgumentError(f"{text[:64]!r} is not a platform, such as linux/arm64")
        system, architecture, variant = match.groups("")
        if not architecture and system != "linux":
            return cls("linux", architecture_of(system))
        return cls(system, architecture_of(architecture), variant)

    @classmethod
    def of(cls, document: Any) -> Platform:
        """Read the platform from an entry of an index, or from an engine's image description."""
        fields = {key.lower(): value for key, value in document.items()}
        return cls(*(str(fields.get(name) or "") for name in cls._fields))

    def accepts(self, other: Platform) -> bool:
        """Return whether two platforms agree in every part that both of them specify."""
        return all(not (a and b) or a == b for a, b in zip(self, other, strict=True))


class EngineExport:
    """Reads images from the Docker API on a Unix socket. Another thread may call :meth:`abort`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._socket: socket.socket | None = None

    def inspect(self, image: str) -> Any:
        """Return the engine's description of an image, or raise NotFoundError."""
        if not _IMAGE.fullmatch(image) or ".." in image:
            raise InvalidArgumentError(f"{image[:256]!r} is not the name or ID of an image")

        def get(path: str) -> Any:
            with self._get(path, image) as response:
                return json.load(response)

        return inspect_image(get, image)

    def containerd(self) -> tuple[str, str] | None:
        """Return the socket and the namespace of the engine's containerd, if it tells them."""
        with self._get("/info", "its own description") as response:
            about = json.load(response).get("Containerd") or {}
        namespace = (about.get("Namespaces") or {}).get("Containers")
        return (about["Address"], namespace) if about.get("Address") and namespace else None

    @contextlib.contextmanager
    def save(self, image_id: str, platform: Platform | None) -> Iterator[tarfile.TarFile]:
        """Yield the output of ``docker save``, which can be read once from start to end.

        Engines before API 1.48 ignore the platform.
        """
        path = f"/images/{image_id}/get"
        subject = image_id
        if platform is not None:
            path += "?" + urlencode({"platform": json.dumps(platform._asdict())})
            subject = f"the image for {platform}"
        with (
            self._get(path, subject) as response,
            tarfile.open(fileobj=response, mode="r|", bufsize=CHUNK_BYTES) as archive,
        ):
            yield archive

    def abort(self) -> None:
        """Make the current request fail."""
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def _get(self, path: str, subject: str) -> Iterator[http.client.HTTPResponse]:
        try:
            with users_command():
                sock = self._socket = sockets.connect_blocking(self.path, SILENCE_SECONDS)
        except OSError as error:
            raise UnavailableError(f"the Docker API at {self.path} is not available") from error
        with sock:
            try:
                with Request(sock, "GET", path).response() as response:
                    _check_status(response, subject)
                    yield response
            except _BROKEN as error:
                raise UnavailableError(
                    f"the engine stopped exporting the image ({error}): push it again"
                ) from error


def _check_status(response: http.client.HTTPResponse, subject: str) -> None:
    if response.status == http.client.OK:
        return
    reason = response.read(4096).decode(errors="replace").strip()
    with contextlib.suppress(ValueError, KeyError, TypeError):
        reason = json.loads(reason)["message"]
    if response.status == http.client.NOT_FOUND:
        raise NotFoundError(
            f"this manager's engine cannot find {subject} ({reason}): build or pull it here first"
        )
    raise PreconditionError(f"this manager's engine cannot read {subject}: {reason}")
