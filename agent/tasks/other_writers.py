"""Keeps a task from starting beside another project's writer of its data.

The managers compare the mounts' definitions. Only the node can see standalone containers, and that
two names lead to the same files.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Container, Iterable
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

from agent.engines.adapter import Adapter
from agent.tasks.host import ImageHost
from agent.tasks.image_spec import node_description
from swarm.contract import SERVICE_NAME_LABEL, STACK_LABEL, TASK_LABEL
from swarm.docker.client import EngineError
from swarm.docker.compose_labels import compose_project
from swarm.docker.containers import ListedContainer
from swarm.docker.host_storage import (
    HostStorage,
    first_overlap,
    labels_of,
    name_of,
    query,
    unshared_mounts_of,
)
from swarm.errors import PreconditionError
from swarm.model import Task, TaskState, TaskStatus
from swarm.settings.one_off import origin_of
from swarm.storage import Storage, sharing_advice
from swarm.task_writers import Writer, identity_of, project_of, unshared_mounts, writers_of

POLL: Final = 2.0
"""Seconds between two checks whether another writer has ended."""


class _Obstacle(NamedTuple):
    """Another writer. A task that ``has_run_here`` before waits for it; a newcomer is refused."""

    text: str
    has_run_here: bool


class OtherWriters:
    """Looks for the other writers of one task's data."""

    def __init__(self, host: ImageHost, task: Task) -> None:
        self._host = host
        self._given = task
        self._node = node_description(host.settings.node_name)

    async def check(self) -> None:
        """Raise PreconditionError if the task must not start now."""
        if obstacle := await self._find():
            raise PreconditionError(obstacle.text)

    async def wait(self) -> None:
        """Wait until the task may start, and show why in its status.

        Raises:
            PreconditionError: the task is new to its data, or its client cannot wait.
        """
        shown = ""
        while obstacle := await self._find():
            if not obstacle.has_run_here or origin_of(self._given.service_annotations.labels):
                raise PreconditionError(obstacle.text)
            if obstacle.text != shown:
                shown = obstacle.text
                status = TaskStatus(
                    timestamp=time.time_ns(),
                    state=TaskState.PREPARING,
                    message="preparing",
                    err=shown,
                )
                self._host.session.report(self._given.id, status)
            await asyncio.sleep(POLL)

    async def _find(self) -> _Obstacle | None:
        if not any(writers_of(self._given, self._node)):
            return None
        engine = await self._host.engine.require()
        get = partial(query, engine.api)
        running = await get("/containers/json") or []
        assigned = {task.id: task for task in self._host.session.tasks()}
        task = assigned.get(self._given.id, self._given)  # Its label may have changed.
        task_ids = {labels_of(container).get(TASK_LABEL) for container in running}
        rivals = list(self._rivals(task, assigned.values(), task_ids))
        standalone = [each for each in running if TASK_LABEL not in labels_of(each)]
        standalone = [each for each in standalone if any(unshared_mounts_of(each))]
        if not rivals and not standalone:
            return None
        storage = await HostStorage.read(get)
        own = await self._writers(storage, task)
        for rival in rivals:
            for other in await self._writers(storage, rival):
                for writer in filter(other.excludes, own):
                    if rival.id in task_ids or other.since < writer.since:
                        last_run = await _last_run(engine, storage, writer)
                        text = _explain(writer.storage, f"service {other.service}", "")
                        return _Obstacle(text, last_run is not None)
        for container in standalone:
            written = await storage.written_by(container)
            for writer in own:
                if first_overlap([writer.storage], written):
                    last_run = await _last_run(engine, storage, writer)
                    if not _continues_sharing(task, writer, container, last_run):
                        name = name_of(container)
                        remedy = f"run 'docker stop {name}' on {self._node.hostname}, "
                        text = _explain(writer.storage, f"container {name}", remedy)
                        return _Obstacle(text, last_run is not None)
        return None

    def _rivals(
        self, task: Task, tasks: Iterable[Task], running: Container[str | None]
    ) -> Iterable[Task]:
        """Yield the tasks of other projects that write data, or are about to start."""
        project = project_of(*identity_of(task))
        for other in tasks:
            is_wanted = other.desired_state <= TaskState.RUNNING and other.job_iteration is None
            is_foreign = project_of(*identity_of(other)) != project
            may_write = is_wanted or other.id in running
            if is_foreign and may_write and any(writers_of(other, self._node)):
                yield other

    async def _writers(self, storage: HostStorage, task: Task) -> list[Writer]:
        name, labels = identity_of(task)
        project = project_of(name, labels)
        found = []
        for mount, since in unshared_mounts(task, self._node):
            found += [Writer(name, project, each, since) for each in await storage.locate(mount)]
        return found


def _explain(storage: Storage, other: str, remedy: str) -> str:
    return (
        f"the task would be a second writer of {storage.source:.200}, to which {other} writes:"
        f" {remedy}give it data of its own, or, {sharing_advice(storage)} (deploy.labels)"
    )


def _continues_sharing(
    task: Task, writer: Writer, container: ListedContainer, last_run: float | None
) -> bool:
    """Return whether a task's service was writing beside a standalone container already."""
    stack = identity_of(task)[1].get(STACK_LABEL)
    if writer.since and stack and compose_project(labels_of(container)) == stack:
        return False  # It is a second copy of one of the project's services.
    if last_run is None:
        return not writer.since
    return container["Created"] + 1 <= last_run  # The engine lists whole seconds.


async def _last_run(engine: Adapter, storage: HostStorage, writer: Writer) -> float | None:
    """Return until when a service's containers have written to some data here, if any have."""
    ends = []
    earlier: list[Any] = await engine.containers(f"{SERVICE_NAME_LABEL}={writer.service}")
    for container in earlier:
        has_run = container["State"] not in {"created", "configured"}
        if not has_run or not first_overlap([writer.storage], await storage.written_by(container)):
            continue
        if container["State"] == "running":
            return math.inf
        with contextlib.suppress(EngineError):  # It has just been removed.
            description = await engine.api.call("GET", f"/containers/{container['Id']}/json")
            ends.append(datetime.fromisoformat(description["State"]["FinishedAt"]).timestamp())
    return max(ends, default=None)
