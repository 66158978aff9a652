"""The request object that handlers receive, and helpers for reading it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, TypeVar
from urllib.parse import quote

import structlog
from google.protobuf.message import Message

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.contract import USER_AGENT
from swarm.docker import go_json
from swarm.docker.convert import Json, fields, from_json, replaced_values, unknown_keys
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.parameters import is_true, parse_filters
from swarmctl.engineapi.transport.exchange import Exchange
from swarmctl.engineapi.transport.responses import Response
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.host import HostEngine
from swarmctl.engineapi.versions import VersionGap, text
from swarmctl.warnings.spec_warnings import service_warnings

_MAX_OBJECT_VERSION: Final = (1 << 64) - 1

MAX_WARNINGS: Final = 16
"""Maximum number of unknown keys reported per request."""

_REPEATED_PARAMETERS: Final = frozenset({"version", "registryAuthFrom"})
"""Query parameters that dockerode repeats in the body."""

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

    exchange: Exchange
    path: str
    name: str
    version: tuple[int, int]
    daemon: Daemon
    engine: HostEngine

    @property
    def query(self) -> Mapping[str, str]:
        return self.exchange.query

    @property
    def from_docker_command(self) -> bool:
        return self.exchange.head.header("User-Agent").startswith("Docker-Client/")

    async def needs_daemon(self) -> bool:
        """Return whether only the daemon can answer: ``swarm`` asks, or there is no engine."""
        return (
            self.exchange.head.header("User-Agent") == USER_AGENT or await self.engine.is_absent()
        )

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

    async def ask_engine(self, body: Json | None = None, *, query: str = "") -> Response:
        """Forward this request to the host's engine, optionally with a different query."""
        path = f"/v{text((await self.gap()).engine)}{quote(self.path)}"
        query = query or self.exchange.head.query
        if query:
            path += f"?{query}"
        method = self.exchange.head.method
        status, content_type, data = await self.engine.forward(method, path, body)
        headers = {"Content-Type": content_type} if content_type else {}
        return Response(status=status, body=data, headers=headers)

    async def body(self, *, optional: bool = False) -> Json:
        """Return the JSON object in the body."""
        data = await self.exchange.read_body()
        if optional and not data:
            return {}
        if not data.strip():
            raise RefusedError(400, "invalid JSON: got EOF while reading request body")
        try:
            document = go_json.parse_untrusted(data)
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
    unknown = [key for key in unknown_keys(kind, data) if key not in _REPEATED_PARAMETERS]
    warnings = _warnings(kind.DESCRIPTOR.name, unknown)
    for warning in replaced_values(kind, data)[:MAX_WARNINGS]:
        log.warning("request.value.replaced", detail=warning)
        warnings.append(warning)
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
