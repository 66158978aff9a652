"""Detects a swarm that the host's engine is still running, which an idle daemon must not hide."""

from __future__ import annotations

import time
from typing import Final

from swarm.contract import USER_AGENT
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.head import Head
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.host import HostEngine

MEMBER_SECONDS: Final = 1.0
"""How long to remember that the daemon is in a swarm, which saves a call for most requests."""

DAEMON_TIMEOUT: Final = 1.0
"""Seconds after which the engine alone decides, because the daemon does not respond."""


class EngineSwarm:
    """Decides whether the engine, rather than the daemon, answers requests about the swarm."""

    def __init__(self, daemon: Daemon, engine: HostEngine) -> None:
        self._daemon = daemon
        self._engine = engine
        self._member_until = 0.0

    async def answers(self, head: Head) -> bool:
        """Return whether the daemon is idle, and the engine is in swarm mode.

        The ``swarm`` command always gets the daemon's answer, so it never changes Docker's swarm.
        """
        if head.header("User-Agent") == USER_AGENT or await self._is_member():
            return False
        return await self._engine.is_in_swarm_mode()

    async def _is_member(self) -> bool:
        if time.monotonic() < self._member_until:
            return True
        try:
            info = await self._daemon.info(limit=DAEMON_TIMEOUT)
        except RefusedError:
            return False
        if info.node_id:
            self._member_until = time.monotonic() + MEMBER_SECONDS
        return bool(info.node_id)
