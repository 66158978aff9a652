"""Resources shared by all image tasks on this host."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.config import Options
from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.images.fetcher import ImageFetcher
from agent.networks.current import CurrentNetworks
from agent.session.service import Session
from agent.tasks.spec import NODE_LABEL, labelled_task
from swarm.contract import REPLACE_SUFFIX
from swarm.model import Task


@dataclass(kw_only=True)
class ImageHost:
    """The settings and components of this node that image tasks use.

    Attributes:
        former_nodes: ids that this host has had, whose tasks no manager can reach any more.
        session: provides the tasks' secrets and configs.
        plugins: connect the engine to the networks.
        images: downloads images from the managers.
        sole_containers: the IDs of the running containers that were all that their tasks had in
            the last :meth:`found_tasks`. Those tasks need no search of their own.
    """

    settings: Options
    node_id: str
    former_nodes: tuple[str, ...] = ()
    session: Session
    networks: CurrentNetworks
    plugins: Plugins
    engine: HostEngine
    images: ImageFetcher
    sole_containers: set[str] = field(default_factory=set)

    async def found_tasks(self) -> list[Task]:
        """Return the tasks that have a container in the engine, reconstructed from its labels."""
        if not self.engine.can_run:
            return []
        engine = await self.engine.require()
        node_ids = [self.node_id]
        # An engine in swarm mode may now be using one of the former IDs itself.
        if self.former_nodes and not await engine.is_in_swarm_mode():
            node_ids += self.former_nodes
        containers = []
        for node_id in node_ids:
            containers += await engine.containers(f"{NODE_LABEL}={node_id}")
        tasks = [labelled_task(container["Labels"]) for container in containers]
        counts = Counter(task.id for task in tasks)
        self.sole_containers = {
            container["Id"]
            for task, container in zip(tasks, containers, strict=True)
            if counts[task.id] == 1 and _is_ordinary(container)
        }
        return tasks


def _is_ordinary(container: Mapping[str, Any]) -> bool:
    """Return whether a listed container runs, and no migration has marked it for replacement."""
    return container["State"] == "running" and not container["Names"][0].endswith(REPLACE_SUFFIX)
