"""Nodes that prepare, start and stop their tasks, and report it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from support.managers.scheduling.services import MS, SHARED_VOLUME
from swarm import model
from swarm.model import ContainerStatus, Task, TaskState, TaskStatus

SHORT_RUN = 2000
"""Milliseconds for which a program runs that exits without having been reported as running."""

LISTEN_WAIT = 8000
"""Milliseconds for which a program that listens late is healthy before it listens."""

_SHORT_ENDS = {"finishes": TaskState.COMPLETE, "aborts": TaskState.FAILED}
_LATE_LISTENERS = ("listens late", "listens late and crashes")
_CRASH_DELAYS = {"crashes": 500, "crashes later": 15_000, "listens late and crashes": 1000}
"""Milliseconds for which each kind of crashing program is running."""
_EARLY_ENDS = {
    "rejected": TaskState.REJECTED,
    "fails unstarted": TaskState.FAILED,
    "dropped": TaskState.SHUTDOWN,
}


class Worker(StrEnum):
    """The software of a node, which determines what it reports."""

    CURRENT = "current"
    V0_9 = "0.9"
    """Stored data: before 0.10, statuses had neither a typed reason nor the time of health."""
    DOCKER = "docker"
    """It reports a task as running as soon as that is healthy."""


try:
    from manager.dispatcher.task_status import as_stored

    _NEWEST = Worker.CURRENT
except ImportError:  # The source of 0.9 runs the simulation too, to produce stored data.
    _NEWEST = Worker.V0_9


@dataclass(slots=True)
class Container:
    """What a node really does with a task."""

    task: Task
    state: TaskState = TaskState.PREPARING
    is_stopping: bool = False
    given_up: bool = False
    """Its node has been declared down, so a replacement may run already."""

    @property
    def runs(self):
        return TaskState.STARTING <= self.state <= TaskState.RUNNING


class Agents:
    """All nodes of a world.

    Attributes:
        containers: by task id, until they have ended.
        cut_off: ids of the nodes that the managers cannot reach. Their containers go on running.
        started: ids of the tasks whose command was started.
        healthy: when each task became healthy, by its id.
        workers: the software of the nodes that do not run this release, by node id.
        is_calm: all tasks work, whatever their revision says.
    """

    def __init__(self, world):
        self._world = world
        self._rng = world.rng
        self._seen = set()
        self.started = set()
        self.healthy = {}
        self.workers = {}
        self._unreported = {}
        self.containers = {}
        self.cut_off = set()
        self.is_calm = False

    def task_changed(self, task, *, deleted):
        if task.node_id in self.cut_off or task.status.state < TaskState.ASSIGNED:
            return
        if task.id not in self._seen:
            self._seen.add(task.id)
            self.containers[task.id] = container = Container(task)
            self._later(container, 300, self._prepared)
        container = self.containers.get(task.id)
        if container is not None:
            container.task = replace(task, desired_state=TaskState.REMOVE) if deleted else task
            self._follow(container)

    def adopt(self, states):
        """Take over the containers of another world, given their states by task id.

        One that is starting begins that again.
        """
        tasks = self._world.store.view.tasks
        self._seen.update(task.id for task in tasks if task.status.state >= TaskState.ASSIGNED)
        for task_id, state in states.items():
            container = Container(tasks.require(task_id), TaskState(state))
            self.containers[task_id] = container
            if container.state is TaskState.PREPARING:
                self._later(container, 300, self._prepared)
            elif container.state is TaskState.STARTING:
                self._later(container, 500, self._started)
            self._follow(container)

    def reconnect(self, node_id):
        """Let a node that was cut off exchange news with the managers."""
        self.cut_off.discard(node_id)
        tasks = self._world.store.view.tasks
        for task, status in self._unreported.pop(node_id, {}).values():
            self._send(task, status)
        for container in list(self.containers.values()):
            if container.task.node_id == node_id and container.task.id not in tasks:
                self.task_changed(container.task, deleted=True)
        for task in tasks.by_node(node_id):
            self.task_changed(task, deleted=False)

    def end(self, container, state=TaskState.FAILED):
        if self.containers.pop(container.task.id, None) is not None:
            container.state = state
            self._report(container.task, state)

    def worker_of(self, task):
        return self.workers.get(task.node_id, _NEWEST)

    def _behaviour(self, container):
        task = container.task
        behaviour = self._world.revision_of(task.spec).behaviour
        if behaviour == "first crashes":
            behaviour = "crashes" if task.slot == 1 else "good"
        elif behaviour == "only on n2":
            behaviour = "good" if task.node_id == "n2" else "rejected"
        return "good" if self.is_calm else behaviour

    def _later(self, container, milliseconds, what):
        factor = 20 if self._behaviour(container) == "slow" else 1
        delay = self._rng.randrange(milliseconds // 10, milliseconds) * factor
        self._world.clock.after(delay, lambda: what(container))

    def _follow(self, container):
        desired = container.task.desired_state
        if desired > TaskState.RUNNING and not container.is_stopping:
            container.is_stopping = True
            grace = 2000 if container.runs else 50
            self._later(container, grace, lambda it: self.end(it, TaskState.SHUTDOWN))
        elif desired is TaskState.RUNNING and container.state is TaskState.READY:
            container.state = TaskState.STARTING
            self.started.add(container.task.id)
            self._world.checker.data.started(container)
            if self._behaviour(container) == "slow":
                self._report(container.task, TaskState.STARTING)
            self._later(container, 500, self._started)

    def _prepared(self, container):
        if container.is_stopping or container.state is not TaskState.PREPARING:
            return
        if state := _EARLY_ENDS.get(self._behaviour(container)):
            self.end(container, state)
            return
        container.state = TaskState.READY
        if container.task.desired_state is TaskState.READY:
            self._report(container.task, TaskState.READY)
        self._follow(container)

    def _started(self, container):
        if container.is_stopping or container.state is not TaskState.STARTING:
            return
        task = container.task
        behaviour, after = self._behaviour(container), self._world.clock.after
        if behaviour == "fails to start":
            self.end(container)
            return
        if behaviour == "never healthy":
            after(SHORT_RUN, lambda: self._exit(container))
            return
        self.healthy[task.id] = self._world.now()
        if behaviour == "crashes" and self._rng.random() < 0.7:
            self.end(container)
            return
        if behaviour in _SHORT_ENDS:
            after(SHORT_RUN, lambda: self._exit(container, _SHORT_ENDS[behaviour]))
        is_unready = behaviour in {*_SHORT_ENDS, *_LATE_LISTENERS}
        if not is_unready or self.worker_of(task) is Worker.DOCKER:
            self._listened(container)
            return
        if self.worker_of(task) is Worker.CURRENT:
            self._report(task, TaskState.STARTING)
        if behaviour in _LATE_LISTENERS:
            after(LISTEN_WAIT, lambda: self._listened(container))

    def _listened(self, container):
        if container.is_stopping or container.state is not TaskState.STARTING:
            return
        behaviour, after = self._behaviour(container), self._world.clock.after
        container.state = TaskState.RUNNING
        self._report(container.task, TaskState.RUNNING)
        if behaviour in _CRASH_DELAYS:
            after(_CRASH_DELAYS[behaviour], lambda: self._exit(container))
        elif behaviour == "hangs":
            return
        elif behaviour == "exits" or container.task.job_iteration is not None:
            after(3000, lambda: self._exit(container, TaskState.COMPLETE))

    def _exit(self, container, state=TaskState.FAILED):
        if not container.is_stopping:
            self.end(container, state)

    def _report(self, task, state):
        status = TaskStatus(state=state, timestamp=self._world.now())
        worker = self.worker_of(task)
        if task.id in self.started:
            has_run = worker is not Worker.DOCKER or task.id in self.healthy
            message = "started" if has_run else "starting"
            container = ContainerStatus(container_id=task.id)
            status = replace(status, message=message, container=container)
        is_short = self._world.revision_of(task.spec).behaviour == "finishes"
        is_timed = worker is not Worker.DOCKER and hasattr(status, "run_time")
        if is_short and is_timed and state is TaskState.COMPLETE:
            status = replace(status, run_time=SHORT_RUN * MS)
        if worker is Worker.CURRENT:
            status = replace(status, healthy_at=self.healthy.get(task.id))
            if state is TaskState.FAILED:
                reason = "RUN_FAILED" if task.id in self.started else "START_FAILED"
                status = replace(status, reason=model.TaskReason[reason])
        is_created = task.id in self.started or state is TaskState.READY
        if worker is Worker.CURRENT and is_created and hasattr(status, "volumes"):
            status = replace(status, volumes=self._volumes(task))
        if task.node_id in self.cut_off:
            self._unreported.setdefault(task.node_id, {})[task.id] = task, status
        else:
            self._send(task, status)

    def _volumes(self, task):
        revision = self._world.revision_of(task.spec)
        slot = task.service_id, task.slot, task.node_id
        is_taken = any(
            other.runs and (other.task.service_id, other.task.slot, other.task.node_id) == slot
            for other in self.containers.values()
            if other.task.id != task.id
        )
        return model.TaskVolumes(
            has_local=revision.volume not in {"", SHARED_VOLUME},
            anonymous_paths=("/db",) if revision.anonymous else (),
            awaits_predecessor=is_taken and revision.anonymous == "filled",
        )

    def _send(self, task, status):
        def build(tx):
            stored = tx.tasks.get(task.id)
            if stored is None:
                return
            is_news = stored.status.state < status.state
            if _NEWEST is Worker.CURRENT:
                is_starting = stored.status.state is status.state is TaskState.STARTING
                is_news |= is_starting and status.healthy_at is not None
                applied = as_stored(stored, status, "", tx.now)
            else:
                applied = replace(status, applied_at=tx.now)
            if is_news:
                tx.update(replace(stored, status=replace(applied, timestamp=tx.now)))

        self._world.write(build)
