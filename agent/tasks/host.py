"""What the containers of all image tasks on this host share."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.session.service import Session
from agent.tasks import endpoints
from swarm.linux.netns import NetnsDirectory


@dataclass(kw_only=True)
class ImageHost:
    """This node, as an image task sees it.

    Attributes:
        session: provides the tasks' secrets and configs.
        plugins: connect the engine to the networks.
    """

    run_dir: Path
    state_dir: Path
    node_id: str
    hostname: str
    session: Session
    networks: Networks
    plugins: Plugins
    engine: HostEngine

    @cached_property
    def namespaces(self) -> NetnsDirectory:
        return NetnsDirectory(self.run_dir / "task-netns")

    async def update_podman_networks(self) -> None:
        """If the engine is Podman, let it know the networks of all tasks on this node."""
        if self.engine.last is not None and self.engine.last.version.podman:
            tasks = (task for task in self.session.tasks() if task.spec.container)
            used = {each.network.id: each.network for t in tasks for each in endpoints.overlays(t)}
            await self.plugins.provide_cni(list(used.values()))
