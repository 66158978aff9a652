"""Tasks with an image. The HTTP library is loaded with the first one, so that other hosts never load it."""

from __future__ import annotations

from collections.abc import Collection

from agent.engines.detect import TASK_LABEL
from agent.tasks.container import TaskContainer
from agent.tasks.host import ImageHost
from agent.tasks.spec import NODE_LABEL
from swarm.model import Task


class Images(ImageHost):
    """See :class:`agent.tasks.container.TaskRuntime`."""

    def container(self, task: Task) -> TaskContainer:
        from agent.tasks.image import ImageContainer

        return ImageContainer(self, task)

    async def task_ids(self) -> Collection[str]:
        if not self.engine.can_run:
            return ()
        found = await (await self.engine.require()).containers(f"{NODE_LABEL}={self.node_id}")
        return {container["Labels"].get(TASK_LABEL, "") for container in found}
