"""A client for the host's container engine, with Docker API version negotiation."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import AsyncGenerator, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from swarm.docker import sockets
from swarm.docker.client import Engine, EngineError
from swarm.errors import UnavailableError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.versions import VERSION, Version, VersionGap, text

MAX_VERSION: Final[Version] = (1, 55)
"""Newest API version that is offered, provided that the engine supports it.

Later versions might change the routes that we handle.
"""

MIN_VERSION: Final[Version] = (1, 24)
FACTS_SECONDS: Final = 10.0
"""How long to cache the engine's version information. The engine may be upgraded at any time."""
HANG_SECONDS: Final = 1.0

NO_ENGINE: Final = (
    "this host has no container engine: install Docker or Podman, or use 'swarm process run' for"
    " commands"
    " of the host"
)

_PREFIX: Final = re.compile(r"/v(?:(\d{1,3})\.(\d{1,3})(\.[\d.]*)?|[\d.]+)(?=/)", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineFacts:
    """The versions that the host's engine accepts, and the version of its image builder."""

    oldest: Version = MIN_VERSION
    newest: Version = VERSION
    builder: str = ""
    is_docker: bool = False
    """Whether the engine is Docker. False for Podman and for an unreachable engine."""

    @property
    def offered(self) -> Version:
        """The newest API version that clients can use."""
        return min(max(VERSION, self.newest), MAX_VERSION)


def split(path: str) -> tuple[Version, str]:
    """Return the API version in a path, and the path without it; the default is ``VERSION``.

    Raises:
        RefusedError: the version is too old.
    """
    prefix = _PREFIX.match(path)
    if prefix is None:
        return VERSION, path
    version = (int(prefix[1]), int(prefix[2])) if prefix[1] else VERSION
    if prefix[3] and not MIN_VERSION <= version <= VERSION:  # Podman's clients send /v4.3.1
        version = VERSION
    if version < MIN_VERSION:
        raise RefusedError(
            400,
            f"client version {text(version)} is too old. Minimum supported API version is"
            f" {text(MIN_VERSION)}, please upgrade your client to a newer version",
        )
    return version, path[prefix.end() :]


class HostEngine:
    """A client for this host's container engine, which may start or stop at any time.

    Args:
        candidates: its possible sockets, the preferred one first.
    """

    def __init__(self, candidates: Collection[Path]) -> None:
        self._candidates = candidates
        self._client: Engine | None = None
        self._facts = EngineFacts()
        self._known_until = 0.0
        self.network_ids: Mapping[str, str] = {}
        """Cache that maps the engine's network IDs to the IDs shown to clients."""

    def find(self) -> Path | None:
        """Return the path of the engine's socket, or None if there is none."""
        return next((path for path in self._candidates if path.is_socket()), None)

    async def open_socket(self) -> socket.socket:
        """Open a new connection to the engine. Raise RefusedError if it is not running."""
        path = self.find()
        if path is None:
            raise RefusedError(503, NO_ENGINE)
        try:
            return await sockets.connect(path)
        except OSError as error:
            raise RefusedError(503, f"cannot connect to {path}: {error.strerror}") from error

    async def get(self, path: str, **query: str) -> Any:
        """Send a GET request and return the JSON response, or None if the engine is down."""
        client = await self._connect()
        if client is None:
            return None
        try:
            return await client.call("GET", path, query=query)
        except UnavailableError:
            return None

    async def forward(
        self, method: str, path: str, body: object, *, patient: bool = False
    ) -> tuple[int, str, bytes]:
        """Send a request to the engine and return the status, content type and body.

        A ``patient`` call has no time limit.

        Raises:
            RefusedError: there is no engine.
        """
        client = await self._connect()
        if client is None:
            raise RefusedError(503, NO_ENGINE)
        try:
            return await client.forward(method, path, body, patient=patient)
        except UnavailableError as error:
            raise RefusedError(503, str(error)) from error

    async def lines(
        self, version: Version, path: str, query: Mapping[str, str]
    ) -> AsyncGenerator[bytes]:
        """Yield the JSON lines of a stream, such as the events, or nothing without an engine."""
        client = await self._connect()
        if client is not None:
            path = f"/v{text((await self.gap(version)).engine)}{path}"
            async with client.stream("GET", path, query=query) as content:
                async for line in content:
                    yield line

    async def is_in_swarm_mode(self) -> bool:
        """Return whether the engine is running, and is itself a member of a swarm."""
        client = await self._connect()
        if client is None:
            return False
        try:
            state = (await client.ping()).get("Swarm")
            if state is None:  # Podman, and Docker before 23
                info = await client.call("GET", "/info") or {}
                state = (info.get("Swarm") or {}).get("LocalNodeState")
        except UnavailableError:
            return False
        return state not in {None, "", "inactive"}

    async def facts(self, about: Any = None) -> EngineFacts:
        """Return the engine's cached version information, or defaults if it is unavailable.

        ``about`` is the engine's response to ``/version``, if the caller has just asked for it.
        """
        began = time.monotonic()
        if began > self._known_until:
            facts = await self._fetch_facts(about)
            self._facts = facts or EngineFacts()
            now = time.monotonic()
            # Do not cache a quick failure, since the engine may be back for the next request. Cache
            # a slow one, so that a hung engine does not delay every request.
            if facts is not None or now - began > HANG_SECONDS:
                self._known_until = now + FACTS_SECONDS
        return self._facts

    async def gap(self, version: Version) -> VersionGap:
        """Pair the client's API version with the closest version that the engine supports.

        Raises:
            RefusedError: the version is too new.
        """
        facts = await self.facts()
        if version > facts.offered:
            raise RefusedError(
                400,
                f"client version {text(version)} is too new. Maximum supported API version is"
                f" {text(facts.offered)}",
            )
        return VersionGap(version, min(max(version, facts.oldest), facts.newest))

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()

    async def _connect(self) -> Engine | None:
        path = self.find()
        if self._client is not None and self._client.path != path:
            await self._client.close()
            self._client = None
        if self._client is None and path is not None:
            self._client = Engine(path)
        return self._client

    async def _fetch_facts(self, about: Any) -> EngineFacts | None:
        client = await self._connect()
        if client is None:
            return None
        try:
            headers = await client.ping()
            about = about or await client.call("GET", "/version")
        except (UnavailableError, EngineError):
            return None
        return EngineFacts(
            oldest=_parse(about.get("MinAPIVersion", "")) or MIN_VERSION,
            newest=_parse(about.get("ApiVersion", "")) or VERSION,
            builder=headers.get("Builder-Version", ""),
            is_docker=not any(
                "Podman" in component["Name"] for component in about.get("Components") or ()
            ),
        )


def _parse(version: str) -> Version | None:
    major, _, minor = version.partition(".")
    return (int(major), int(minor)) if major.isdecimal() and minor.isdecimal() else None
