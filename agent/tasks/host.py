"""Resources shared by all image tasks on this host."""

from __future__ import annotations

from dataclasses import dataclass

from agent.config import Options
from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.images.fetcher import ImageFetcher
from agent.networks.current import CurrentNetworks
from agent.session.service import Session
from agent.tasks.spec import NODE_LABEL, labelled_task
from swarm.model import Task


@dataclass(kw_only=True)
class ImageHost:
    """The settings and components of this node that image tasks use.

    Attributes:
        former_nodes: ids that this host has had, whose tasks no manager can reach any more.
        session: provides the tasks' secrets and configs.
        plugins: connect the engine to the networks.
        images: downloads images from the managers.
    """

    settings: Options
    node_id: str
    former_nodes: tuple[str, ...] = ()
    session: Session
    networks: CurrentNetworks
    plugins: Plugins
    engine: HostEngine
    images: ImageFetcher

    async def found_tasks(self) -> list[Task]:
        """Return the tasks that have a container in the engine, reconstructed from its labels."""
        if not self.engine.can_run:
            return []
        engine = await self.engine.require()
        node_ids = [self.node_id]
        # An engine in swarm mode may now be using one of the former IDs itself.
        if self.former_nodes and not await engine.is_in_swarm_mode():
            node_ids += self.former_nodes
        tasks: list[Task] = []
        for node_id in node_ids:
            containers = await engine.containers(f"{NODE_LABEL}={node_id}")
            tasks.extend(labelled_task(container["Labels"]) for container in containers)
        return tasks
