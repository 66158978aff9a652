"""The request object that handlers receive, and helpers for building responses."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, TypeVar
from urllib.parse import quote

import structlog
from aiohttp import web
from google.protobuf.message import Message

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.convert import Json, fields, from_json, unknown_keys
from swarm.util.untrusted import json_untrusted
from swarmctl.engineapi.daemon import Daemon
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.host import VERSION, HostEngine
from swarmctl.engineapi.parameters import is_true, parse_filters
from swarmctl.engineapi.versions import VersionGap, text
from swarmctl.spec_warnings import service_warnings

MAX_BODY: Final = 4 << 20
"""Maximum request body size in bytes for our handlers. It fits a 1 MB config in base64."""

COMMON_HEADERS: Final = {
    "Api-Version": text(VERSION),
    "Ostype": "linux",
    "Server": "Overswarm",
}

_MAX_OBJECT_VERSION: Final = (1 << 64) - 1

MAX_WARNINGS: Final = 16
"""Maximum number of unknown keys reported per request."""

M = TypeVar("M", bound=Message)

log = structlog.get_logger(component="engineapi")


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """An API request, together with the daemon and engine clients that its handler needs.

    Attributes:
        path: the decoded path, without the version prefix.
        name: the id or name in the path.
        version: the API version that the client uses.
    """

    request: web.BaseRequest
    path: str
    name: str
    version: tuple[int, int]
    daemon: Daemon
    engine: HostEngine

    def __post_init__(self) -> None:
        try:
            "".join((self.path, *self.query.values(), *self.request.headers.values())).encode()
        except UnicodeEncodeError:
            raise RefusedError(400, "the URL or a header is not valid UTF-8") from None

    @property
    def query(self) -> Mapping[str, str]:
        return self.request.query

    @property
    def from_docker_command(self) -> bool:
        return self.request.headers.get("User-Agent", "").startswith("Docker-Client/")

    def flag(self, name: str) -> bool:
        return is_true(self.query.get(name, ""))

    def object_version(self) -> int:
        """Return the ``version`` parameter: the object version on which an update is based."""
        text = self.query.get("version", "")
        try:
            version = int(text)
        except ValueError:  # also raised for too many digits
            version = -1
        if not 0 <= version <= _MAX_OBJECT_VERSION:
            raise RefusedError(400, f"invalid version '{text:.40}': it must be a number")
        return version

    def filters(self, accepted: Collection[str] | None) -> dict[str, list[str]]:
        """Return the values of each filter in the query.

        Filters that are not in ``accepted`` are rejected, unless ``accepted`` is None.
        """
        filters = parse_filters(self.query.get("filters", ""))
        for name in filters:
            if accepted is not None and name not in accepted:
                raise RefusedError(400, f"invalid filter '{name}'")
        return filters

    async def gap(self) -> VersionGap:
        return await self.engine.gap(self.version)

    async def ask_engine(
        self, body: Json | None = None, *, query: str = "", patient: bool = False
    ) -> web.Response:
        """Forward this request to the host's engine, optionally with a different query.

        ``patient`` disables the timeout. Requests other than GET never time out, because the engine
        would complete the change anyway.
        """
        path = f"/v{text((await self.gap()).engine)}{quote(self.path)}"
        query = query or self.request.rel_url.raw_query_string
        if query:
            path += f"?{query}"
        method = self.request.method
        status, content_type, data = await self.engine.forward(
            method, path, body, patient=patient or method != "GET"
        )
        headers = {"Content-Type": content_type} if content_type else {}
        return web.Response(status=status, body=data, headers=headers)

    async def start(self, response: web.StreamResponse) -> None:
        """Send the headers of a streaming response."""
        response.headers.update(COMMON_HEADERS)
        response.force_close()
        await response.prepare(self.request)

    async def content(self) -> bytearray:
        """Read the request body, rejecting it if it exceeds ``MAX_BODY``."""
        data = bytearray()
        async for chunk in self.request.content.iter_any():
            data += chunk
            if len(data) > MAX_BODY:
                raise RefusedError(413, f"the request is larger than {MAX_BODY} bytes")
        return data

    async def body(self) -> Json:
        """Return the JSON object in the body."""
        data = await self.content()
        if not data.strip():
            raise RefusedError(400, "invalid JSON: got EOF while reading request body")
        try:
            document = json_untrusted(data)
        except ValueError as error:
            raise RefusedError(400, f"invalid JSON: {error}") from error
        fields(document)
        return dict(document or {})


def read_spec(kind: type[M], data: object) -> tuple[M, list[str]]:
    """Parse a spec from JSON, and return it with warnings about settings that have no effect.

    Unknown keys are logged but not rejected, because dockerd ignores them and clients often send
    extra fields.
    """
    spec = from_json(kind, data)
    warnings = _warnings(kind.DESCRIPTOR.name, unknown_keys(kind, data))
    if isinstance(spec, ServiceSpec):
        warnings += service_warnings(spec)
    return spec, warnings


def warn_of_other_keys(request: str, body: Json, known: Collection[str]) -> list[str]:
    """Log and return warnings for body keys whose lower-case form is not in ``known``."""
    return _warnings(request, [key for key in body if body[key] and key.lower() not in known])


def _warnings(request: str, unknown: list[str]) -> list[str]:
    keys = [key[:128] for key in unknown[:MAX_WARNINGS]]
    if keys:
        log.warning("request.keys.ignored", spec=request, keys=keys)
    return [f"{key} is not a field of this API and was ignored" for key in keys]


def labels_of(texts: Collection[str]) -> dict[str, str]:
    """Parse label filters of the form ``key`` or ``key=value`` into a dictionary."""
    labels = {}
    for label in texts:
        key, _, value = label.partition("=")
        labels[key] = value
    return labels


def answer_list(texts: Iterable[str]) -> web.Response:
    """Return a JSON array response built from already serialised objects."""
    body = f"[{','.join(texts)}]\n".encode()
    return web.Response(body=body, headers={"Content-Type": "application/json"})


def answer(value: object = None, status: int = 200) -> web.Response:
    """Return a JSON response. Clients parse errors only if they have this exact content type."""
    if value is None:
        return web.Response(status=status)
    return web.Response(
        status=status,
        body=json.dumps(value, separators=(",", ":")).encode() + b"\n",
        headers={"Content-Type": "application/json"},
    )
