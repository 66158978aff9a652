"""A client for the host's container engine, with Docker API version negotiation."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from swarm.docker import sockets
from swarm.docker.client import Engine, EngineError
from swarm.errors import UnavailableError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.engine_state import (
    ANSWER_SECONDS,
    EngineDownError,
    EngineFacts,
    EngineMonitor,
    EngineState,
)
from swarmctl.engineapi.versions import MAX_VERSION, MIN_VERSION, VERSION, Version, VersionGap, text

NO_ENGINE: Final = (
    "this host has no container engine: install Docker or Podman, or use 'swarm process run' for"
    " commands"
    " of the host"
)

_PREFIX: Final = re.compile(r"/v(?:(\d{1,3})\.(\d{1,3})(\.[\d.]*)?|[\d.]+)(?=/)", re.ASCII)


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

    Calls have no time limit, as on the engine's own socket, and raise EngineDownError if it is
    down. A request that can do without the engine makes them within :meth:`optional`. For the
    arguments, see :class:`EngineMonitor`.

    Attributes:
        network_ids: a cache that maps the engine's network IDs to the IDs shown to clients.
    """

    def __init__(self, candidates: Collection[Path], daemon: Daemon | None = None) -> None:
        self.monitor = EngineMonitor(candidates, daemon)
        self.network_ids: Mapping[str, str] = {}

    async def close(self) -> None:
        await self.monitor.close()

    async def is_absent(self) -> bool:
        """Return whether the host has no engine, without contacting it."""
        try:
            return await self.monitor.client() is None
        except EngineDownError:
            return False

    async def check(self) -> None:
        """Wait for an engine that is starting. Raise EngineDownError if it is down or hangs."""
        if await self.monitor.settled_state() is EngineState.DOWN:
            raise EngineDownError(self.monitor.reason)

    @contextlib.asynccontextmanager
    async def optional(self) -> AsyncIterator[None]:
        """Make the enclosed calls raise EngineDownError, rather than wait, if the engine hangs."""
        await self.check()
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                yield
        except TimeoutError:
            raise EngineDownError(f"{self.monitor.find()} is not responding") from None

    async def open_socket(self) -> socket.socket:
        """Open a new connection to the engine. Raise RefusedError if it is not running."""
        path = (await self._require_client()).path
        try:
            return await sockets.connect(path)
        except OSError as error:
            raise EngineDownError(f"cannot connect to {path}: {error.strerror}") from error

    async def get(self, path: str, **query: str) -> Any:
        """Send a GET request and return the JSON response, or None if the host has no engine."""
        client = await self.monitor.client()
        if client is None:
            return None
        with _reporting_outage():
            return await client.call("GET", path, query=query)

    async def forward(self, method: str, path: str, body: object) -> tuple[int, str, bytes]:
        """Send a request to the engine and return the status, content type and body."""
        client = await self._require_client()
        with _reporting_outage():
            return await client.forward(method, path, body)

    async def lines(
        self, version: Version, path: str, query: Mapping[str, str]
    ) -> AsyncGenerator[bytes]:
        """Yield the JSON lines of a stream, such as the events."""
        client = await self._require_client()
        path = f"/v{text((await self.gap(version)).engine)}{path}"
        with _reporting_outage():
            async with client.stream("GET", path, query=query) as content:
                async for line in content:
                    yield line

    async def is_in_swarm_mode(self) -> bool:
        """Return whether the engine is running, and is itself a member of a swarm."""
        try:
            async with self.optional():
                state = self.monitor.facts.headers.get("Swarm")
                if state is None:  # Podman, and Docker before 23
                    info = await self.get("/info") or {}
                    state = (info.get("Swarm") or {}).get("LocalNodeState")
        except (EngineDownError, EngineError):
            return False
        return state not in {None, "", "inactive"}

    async def facts(self) -> EngineFacts:
        """Return the engine's current version information."""
        return await self.monitor.current_facts()

    async def check_version(self, version: Version) -> None:
        """Refuse an API version that is too new, without depending on the engine's being up."""
        if version <= self.monitor.facts.offered:
            return
        is_down = await self.monitor.settled_state() is EngineState.DOWN
        facts = self.monitor.facts
        newest = MAX_VERSION if is_down and not facts.about else facts.offered
        if version > newest:
            raise RefusedError(
                400,
                f"client version {text(version)} is too new. Maximum supported API version is"
                f" {text(newest)}",
            )

    async def gap(self, version: Version) -> VersionGap:
        """Pair the client's API version with the closest version that the engine supports.

        Raises:
            RefusedError: the version is too new.
        """
        await self.check_version(version)
        facts = await self.facts()
        return VersionGap(version, min(max(version, facts.oldest), facts.newest))

    async def _require_client(self) -> Engine:
        client = await self.monitor.client()
        if client is None:
            raise RefusedError(503, NO_ENGINE)
        return client


@contextlib.contextmanager
def _reporting_outage() -> Iterator[None]:
    try:
        yield
    except UnavailableError as error:
        raise EngineDownError(error) from error
