"""What this node reports about its container engine: version, labels, plugins and generic resources.

The last answer is kept on disk. Managers stop tasks whose constraints no longer hold, so a node must not lose its
labels while its engine restarts, or because it boots before its engine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from agent.engines.host import HostEngine
from agent.member.state import StateDirectory
from swarm.errors import SwarmError

ASK_SECONDS: Final = 10.0
"""Time between two questions to Docker, whose labels and plugins can change while it runs."""

log = structlog.get_logger(component="engine")


class EngineWatcher:
    """Keeps ``facts``, the parts of the node's description that come from the engine."""

    def __init__(self, engine: HostEngine, state_dir: StateDirectory) -> None:
        self._engine = engine
        self._state_dir = state_dir
        self.facts = state_dir.load_engine()
        if self.facts.engine is not None and self.facts.engine.plugins:  # Podman lists none
            engine.expect_docker()

    async def run(self, changed: Callable[[], None]) -> None:
        """Run until cancelled; call ``changed`` when the engine's state or the facts have changed."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_asking(changed))
            async for _ in self._engine.state:
                changed()

    async def _keep_asking(self, changed: Callable[[], None]) -> None:
        while True:
            await self._engine.up()
            known = self.facts
            await self.refresh()
            if self.facts != known:
                changed()
            await self._engine.state.changed(ASK_SECONDS)

    async def refresh(self) -> None:
        try:
            facts = await (await self._engine.require()).describe()
            if facts != self.facts:
                self.facts = facts
                self._state_dir.save_engine(facts)
        except SwarmError as error:
            log.debug("engine.undescribed", reason=str(error))
