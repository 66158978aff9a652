"""Tasks with an image, on a host that may have no container engine.

The HTTP library is loaded with the first such task, so that other hosts never load it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from agent.engines.detect import TASK_LABEL, find_engine
from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.session.service import Session
from agent.tasks.container import TaskContainer
from agent.tasks.spec import NODE_LABEL
from swarm.model import Task

if TYPE_CHECKING:
    from agent.tasks.host import ImageHost


@dataclass(kw_only=True)
class Images:
    """See :class:`agent.tasks.container.TaskRuntime`.

    Attributes:
        run_dir: the daemon's run directory.
        state_dir: the daemon's state directory.
        node_id: this node's id.
        hostname: this node's host name.
        session: provides the tasks' secrets and configs.
        networks: this node's networks.
        plugins: connect the engine to these networks.
        engine: socket of the container engine; None to look for one.
    """

    run_dir: Path
    state_dir: Path
    node_id: str
    hostname: str
    session: Session
    networks: Networks
    plugins: Plugins
    engine: Path | None = None

    @cached_property
    def _host(self) -> ImageHost:
        from agent.tasks.host import ImageHost

        return ImageHost(self)

    def container(self, task: Task) -> TaskContainer:
        from agent.tasks.image import ImageContainer

        return ImageContainer(self._host, task)

    async def task_ids(self) -> Collection[str]:
        if find_engine(self.engine) is None:
            return ()
        found = await self._host.containers(f"{NODE_LABEL}={self.node_id}")
        return {container["Labels"].get(TASK_LABEL, "") for container in found}

    async def close(self) -> None:
        if "_host" in self.__dict__:
            await self._host.close()
