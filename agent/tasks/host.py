"""What the containers of all image tasks on this host share."""

from __future__ import annotations

from dataclasses import dataclass

from agent.config import Options
from agent.engines.detect import TASK_LABEL
from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.session.service import Session
from agent.tasks.spec import NODE_LABEL


@dataclass(kw_only=True)
class ImageHost:
    """This node, as an image task sees it.

    Attributes:
        session: provides the tasks' secrets and configs.
        plugins: connect the engine to the networks.
    """

    settings: Options
    node_id: str
    session: Session
    networks: Networks
    plugins: Plugins
    engine: HostEngine

    async def task_ids(self) -> set[str]:
        """Return the tasks that have a container."""
        if not self.engine.can_run:
            return set()
        found = await (await self.engine.require()).containers(f"{NODE_LABEL}={self.node_id}")
        return {container["Labels"].get(TASK_LABEL, "") for container in found}
