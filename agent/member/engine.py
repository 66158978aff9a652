"""Tracks the version, labels, plugins and resources of the container engine.

The information is cached on disk. Managers stop tasks whose constraints no longer hold, so a node
must not lose its labels while its engine is restarting or has not started yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from agent.engines.host import HostEngine
from agent.member.state import StateDirectory
from swarm.errors import SwarmError
from swarm.model import NodeDescription

ASK_SECONDS: Final = 10.0
"""Interval for polling the engine, whose labels and plugins can change while it runs."""

log = structlog.get_logger(component="engine")


class EngineWatcher:
    """Polls the container engine, and keeps its part of the node description in ``facts``."""

    def __init__(self, engine: HostEngine, state_dir: StateDirectory) -> None:
        self._engine = engine
        self._state_dir = state_dir
        if self.facts.engine is not None and self.facts.engine.plugins:  # Podman lists none
            engine.expect_docker()

    @property
    def facts(self) -> NodeDescription:
        return self._state_dir.engine

    async def run(self, changed: Callable[[], None]) -> None:
        """Call ``changed`` whenever the engine's state or description changes, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._poll(changed))
            async for _ in self._engine.state:
                changed()

    async def _poll(self, changed: Callable[[], None]) -> None:
        while True:
            await self._engine.up()
            known = self.facts
            await self.refresh()
            if self.facts != known:
                changed()
            await self._engine.state.changed(ASK_SECONDS)

    async def refresh(self) -> None:
        try:
            engine = await self._engine.require()
            facts = await engine.describe()
            if facts != self.facts:
                self._state_dir.learn_engine(facts)
        except SwarmError as error:
            log.debug("engine.undescribed", reason=str(error))
