"""Tells whether the host's engine is absent, starting, up or down, and remembers what it is."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

from swarm.docker import activation
from swarm.docker.client import Engine, EngineError
from swarm.docker.convert import Json
from swarm.errors import UnavailableError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.versions import MAX_VERSION, MIN_VERSION, VERSION, Version

FACTS_SECONDS: Final = 10.0
"""How long to cache the engine's version information. The engine may be upgraded at any time."""

ANSWER_SECONDS: Final = 25.0
"""Time without an answer after which an engine that has started counts as down."""

HUNG_ANSWER_SECONDS: Final = 1.0
"""The same limit during :data:`HUNG_SECONDS`, so that a hung engine delays few requests."""

HUNG_SECONDS: Final = 60.0
"""How long to remember that the engine has not answered."""

START_SECONDS: Final = 300.0
"""Time after which an engine that is still starting counts as down."""

DAEMON_SECONDS: Final = 3.0
"""Timeout for asking the daemon whether a host without an engine's socket has an engine."""

_NO_SOCKET: Final = "its socket is missing"


class EngineState(StrEnum):
    """The availability of the host's engine."""

    ABSENT = "absent"
    STARTING = "starting"
    UP = "up"
    DOWN = "down"


class EngineDownError(RefusedError):
    """The host has an engine, but it does not answer."""

    def __init__(self, reason: object) -> None:
        super().__init__(503, f"this host's container engine is down: {reason}")


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineFacts:
    """What the engine last said about itself. Both fields are empty if it has never answered.

    Attributes:
        about: its response to ``/version``.
        headers: the headers of its response to ``/_ping``.
    """

    about: Json = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def oldest(self) -> Version:
        return _parse(self.about.get("MinAPIVersion", "")) or MIN_VERSION

    @property
    def newest(self) -> Version:
        return _parse(self.about.get("ApiVersion", "")) or VERSION

    @property
    def offered(self) -> Version:
        """The newest API version that clients can use."""
        return min(max(VERSION, self.newest), MAX_VERSION)

    @property
    def is_podman(self) -> bool:
        return any("Podman" in part["Name"] for part in self.about.get("Components") or ())

    @property
    def is_docker(self) -> bool:
        return bool(self.about) and not self.is_podman


class EngineMonitor:
    """Determines the engine's state when a request needs it. It never polls in the background.

    Args:
        candidates: the engine's possible sockets, the preferred one first.
        daemon: knows of an engine that stopped, and removed its socket, before this process began.

    Attributes:
        facts: the engine's last description of itself, which outlasts an outage.
        reason: why the engine was last found to be down.
    """

    def __init__(self, candidates: Collection[Path], daemon: Daemon | None) -> None:
        self.facts = EngineFacts()
        self.reason = ""
        self._candidates = candidates
        self._daemon = daemon
        self._path: Path | None = None
        self._clients: dict[Path, Engine] = {}
        self._answered_at = -math.inf  # Unix time, to compare it with the socket's
        self._facts_until = 0.0
        self._hung_until = 0.0
        self._starting_since: float | None = None

    async def close(self) -> None:
        for client in self._clients.values():
            await client.close()

    def find(self) -> Path | None:
        """Return the path of the engine's socket, or None if none has been seen.

        A stopped Docker keeps its path, because Podman does not have its containers.
        """
        for path in self._candidates:
            if path == self._path or path.is_socket():
                self._path = path
                break
        return self._path

    async def client(self) -> Engine | None:
        """Return a client without time limits, or None if the engine is absent.

        Raises:
            EngineDownError: the daemon knows an engine whose socket this process has never seen.
        """
        if path := self.find():
            if path not in self._clients:
                self._clients[path] = Engine(path, timeout=None)
            return self._clients[path]
        if await self._daemon_misses_engine():
            raise EngineDownError(_NO_SOCKET)
        return None

    async def current_facts(self) -> EngineFacts:
        """Return recent facts, however long the engine takes, or the last ones if it is down."""
        if time.monotonic() >= self._facts_until and (client := await self.client()):
            with contextlib.suppress(UnavailableError):  # The caller's request reports it.
                await self._identify(client)
        return self.facts

    async def settled_state(self) -> EngineState:
        """Wait for as long as the engine is starting, and return its state after that."""
        state = EngineState.STARTING
        while state is EngineState.STARTING:
            state = await self._probe()
        return state

    async def _probe(self) -> EngineState:
        try:
            client = await self.client()
        except EngineDownError:
            return self._went_down(_NO_SOCKET)
        if client is None:
            return EngineState.ABSENT
        was_hung = time.monotonic() < self._hung_until
        try:
            async with asyncio.timeout(HUNG_ANSWER_SECONDS if was_hung else ANSWER_SECONDS):
                await self._identify(client)
        except UnavailableError as error:
            self._starting_since = None
            return self._went_down(str(error))
        except TimeoutError:
            if await self._is_starting(client.path):
                self._hung_until = 0.0
                return EngineState.STARTING
            if not was_hung:
                self._hung_until = time.monotonic() + HUNG_SECONDS
            return self._went_down(f"{client.path} is not responding")
        return EngineState.UP

    async def _identify(self, client: Engine) -> None:
        with contextlib.suppress(
            EngineError
        ):  # An authorisation plugin's refusal is an answer too.
            headers = await client.ping()
            is_same_release = headers.get("Server") == self.facts.headers.get("Server")
            about = self.facts.about
            if not is_same_release or time.monotonic() >= self._facts_until:
                about = await client.call("GET", "/version") or {}
                self._facts_until = time.monotonic() + FACTS_SECONDS
            self.facts = EngineFacts(about=about, headers=headers)
        self._answered_at = time.time()
        self._hung_until = 0.0
        self._starting_since = None

    def _went_down(self, reason: str) -> EngineState:
        self.reason = reason
        self._facts_until = 0.0
        return EngineState.DOWN

    async def _is_starting(self, path: Path) -> bool:
        """Tell a starting engine from a hung one. Both accept connections, and answer none.

        Unless systemd provides the socket, dockerd creates it at the beginning of its start.
        """
        with contextlib.suppress(OSError):
            if await activation.is_starting(path):
                self._starting_since = self._starting_since or time.monotonic()
                return time.monotonic() - self._starting_since < START_SECONDS
            created_at = path.stat().st_mtime  # noqa: ASYNC240  # sockets are in /run
            return self._answered_at < created_at and abs(time.time() - created_at) < START_SECONDS
        return False

    async def _daemon_misses_engine(self) -> bool:
        if self._daemon is not None:
            with contextlib.suppress(RefusedError):
                return (await self._daemon.info(limit=DAEMON_SECONDS)).HasField("engine_problem")
        return False


def _parse(version: str) -> Version | None:
    major, _, minor = version.partition(".")
    return (int(major), int(minor)) if major.isdecimal() and minor.isdecimal() else None
