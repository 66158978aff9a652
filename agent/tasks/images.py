"""Tasks with an image, on a host that may have no container engine.

The HTTP library is loaded with the first such task, so that other hosts do without it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from agent.engines.detect import find_engine
from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.session.service import Session
from agent.tasks.container import TaskContainer
from swarm.model import Task

if TYPE_CHECKING:
    from agent.tasks.image import ImageHost


@dataclass(kw_only=True)
class Images:
    """See :class:`agent.tasks.container.TaskRuntime`.

    Attributes:
        run_dir: for the network namespaces of containers.
        state_dir: for files that containers see.
        node_id: of this node.
        hostname: of this node.
        read_file: returns the data of a secret or config, given ``secret`` or ``config`` and its id.
        engine: socket of the container engine; None to look for one.
    """

    run_dir: Path
    state_dir: Path
    node_id: str
    hostname: str
    read_file: Callable[[str, str], bytes | None] = lambda *_: None
    session: Session | None = None
    networks: Networks | None = None
    plugins: Plugins | None = None
    engine: Path | None = None

    @cached_property
    def _host(self) -> ImageHost:
        from agent.tasks.image import ImageHost

        return ImageHost(self)

    def container(self, task: Task) -> TaskContainer:
        return self._host.container(task)

    async def task_ids(self) -> Collection[str]:
        return () if find_engine(self.engine) is None else await self._host.task_ids()

    async def close(self) -> None:
        if "_host" in self.__dict__:
            await self._host.close()
