"""The deprecated scheduler's planner, which decides which tasks to create or stop.

This was ``swarm.scheduler.spread``. It does no I/O, and its behaviour is frozen as released. The
built-in scheduler in ``manager.scheduler`` supersedes it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from typing import Final

from swarm.model import Node, NodeAvailability, NodeState, Service, Task, TaskState
from swarm.specs import DEFAULT_RESTART_DELAY, placement_of, restart_policy_of, update_config_of
from swarm.util.durations import SECOND
from swarmctl.compat.mirror import Mirror
from swarmctl.compat.wrappers import Placement, allows

RESTART_DELAY: Final = DEFAULT_RESTART_DELAY
"""Default delay before a terminated task is replaced, in nanoseconds."""

LONGEST_DELAY: Final = 60 * SECOND
"""Upper limit of the restart delay, which doubles with each failure, in nanoseconds."""

Slot = tuple[int, str]
"""Identifies a replica: (number, "") in a replicated service, (0, node ID) in a global one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The tasks to create, stop and delete for one service.

    Attributes:
        place: tasks to create.
        shutdown: tasks to stop and keep as history.
        release: tasks to stop and delete.
        again: when to plan again even if nothing changes, nanoseconds; None for never.
    """

    place: tuple[Placement, ...] = ()
    shutdown: tuple[str, ...] = ()
    release: tuple[str, ...] = ()
    again: int | None = None


@dataclass(slots=True)
class _Draft:
    place: list[Placement] = field(default_factory=list)
    shutdown: list[str] = field(default_factory=list)
    release: list[str] = field(default_factory=list)
    again: int | None = None

    def wait(self, until: int) -> None:
        self.again = until if self.again is None else min(self.again, until)


def plan(
    cluster: Mirror, service: Service, now: int, *, avoid: Container[str] = frozenset()
) -> Plan:
    """Plan the task changes that bring a service to its desired state.

    Args:
        cluster: the last known state of the cluster.
        service: a replicated or global service. Other modes get an empty plan.
        now: wall time, nanoseconds.
        avoid: IDs of nodes that refused its tasks lately.
    """
    replicated = service.spec.replicated
    if replicated is None and service.spec.global_ is None:
        return Plan()
    nodes = [
        node
        for node in cluster.live_nodes()
        if node.id not in avoid and allows(service.spec.task.placement, node)
    ]
    if replicated is not None:
        wanted: list[Slot] = [(number, "") for number in range(1, replicated.replicas + 1)]
    else:
        wanted = [(0, node.id) for node in nodes]
    draft = _Draft()
    slots = _by_slot(cluster.tasks_of(service.id))
    for slot in slots.keys() - set(wanted):
        number, _ = slot
        draft.release += [
            task.id
            for task in slots[slot]
            if task.desired_state < TaskState.REMOVE and (number or _must_move(cluster, task))
        ]
    update = update_config_of(service.spec)
    parallelism = update.parallelism if service.spec.update else 1
    budget = parallelism or len(wanted)
    chooser = _Chooser(cluster, service, nodes)
    states = [_Slot(cluster, service, slots.get(slot, ())) for slot in wanted]
    budget -= sum(state.changing for state in states)
    for slot, state in zip(wanted, states, strict=True):
        draft.shutdown += [task.id for task in state.lost]
        draft.release += [task.id for task in state.surplus]
        if state.stale and state.fresh is None:
            if budget <= 0:
                continue
            budget -= 1
            if not update.start_first:
                draft.shutdown += [task.id for task in state.stale]
                continue
        elif state.stale and state.fresh is not None:
            if state.fresh.status.state is TaskState.RUNNING:
                draft.shutdown += [task.id for task in state.stale]
            continue
        elif state.fresh is not None or state.ending:
            continue
        due = _restart_time(service, state.ended)
        if due is None:
            continue
        if due > now:
            draft.wait(due)
            continue
        number, fixed_node_id = slot
        node_id = fixed_node_id or chooser.choose()
        if node_id is not None:
            draft.place.append(Placement(node_id=node_id, service_id=service.id, slot=number))
    return Plan(
        place=tuple(draft.place),
        shutdown=tuple(draft.shutdown),
        release=tuple(draft.release),
        again=draft.again,
    )


def up_to_date(service: Service, task: Task) -> bool:
    """Return whether a task matches its service's current task and endpoint specs.

    Changes to the replica count or the service's labels do not make a task outdated.
    """
    if task.spec_version == service.spec_version:
        return True
    endpoint = task.endpoint.spec if task.endpoint else None
    wanted = service.endpoint.spec if service.endpoint else None
    return task.spec == service.spec.task and endpoint == wanted


class _Slot:
    """The tasks of one replica slot, classified by the action that they need.

    Attributes:
        fresh: the active, up-to-date task, or None.
        stale: active tasks with an outdated spec.
        lost: tasks that should run, but whose node is down, removed or drained.
        surplus: up-to-date tasks in addition to ``fresh``.
        ending: whether an outdated task is still shutting down.
        ended: up-to-date tasks that exited on their own, oldest first.
    """

    def __init__(self, cluster: Mirror, service: Service, tasks: Iterable[Task]) -> None:
        self.fresh: Task | None = None
        self.stale: list[Task] = []
        self.lost: list[Task] = []
        self.surplus: list[Task] = []
        self.ended: list[Task] = []
        self.ending = False
        for task in tasks:
            current = up_to_date(service, task)
            over = task.status.state > TaskState.RUNNING
            if over:
                if current and task.desired_state <= TaskState.RUNNING:
                    self.ended.append(task)
            elif task.desired_state > TaskState.RUNNING:
                self.ending = self.ending or not (current or _is_node_lost(cluster, task))
            elif _must_move(cluster, task):
                self.lost.append(task)
            elif not current:
                self.stale.append(task)
            elif self.fresh is None:
                self.fresh = task
            elif self.fresh.status.state < task.status.state:
                self.surplus.append(self.fresh)
                self.fresh = task
            else:
                self.surplus.append(task)

    @property
    def changing(self) -> bool:
        """Whether the slot is waiting for a new task to be created or to start running.

        Such slots count against an update's parallelism, so an update whose tasks crash stalls.
        """
        runs = self.fresh is not None and self.fresh.status.state is TaskState.RUNNING
        return not runs and (self.fresh is not None or not self.stale)


class _Chooser:
    """Picks the node with the fewest tasks of a service, breaking ties by total task count."""

    def __init__(self, cluster: Mirror, service: Service, nodes: Iterable[Node]) -> None:
        self._limit = placement_of(service.spec.task).max_replicas
        alive = [
            task
            for task in cluster.tasks.values()
            if task.desired_state <= TaskState.RUNNING and task.status.state <= TaskState.RUNNING
        ]
        self._own = Counter(  # Outdated tasks are about to be replaced.
            task.node_id
            for task in alive
            if task.service_id == service.id and up_to_date(service, task)
        )
        self._all = Counter(task.node_id for task in alive)
        self._nodes = [node.id for node in nodes]

    def choose(self) -> str | None:
        """Pick a node for a new task and count the task there. Return None if all are full."""
        free = [node for node in self._nodes if not self._limit or self._own[node] < self._limit]
        if not free:
            return None
        best = min(free, key=lambda node: (self._own[node], self._all[node], node))
        self._own[best] += 1
        self._all[best] += 1
        return best


def _by_slot(tasks: Iterable[Task]) -> dict[Slot, list[Task]]:
    slots: dict[Slot, list[Task]] = {}
    for task in tasks:
        global_node_id = "" if task.slot else task.node_id
        slots.setdefault((task.slot, global_node_id), []).append(task)
    return slots


def _is_node_lost(cluster: Mirror, task: Task) -> bool:
    """Return whether a task's node is down or has been removed."""
    node = cluster.nodes.get(task.node_id)
    return node is None or node.status.state is NodeState.DOWN


def _must_move(cluster: Mirror, task: Task) -> bool:
    """Return whether a task must move because its node is down, removed or drained."""
    node = cluster.nodes.get(task.node_id)
    return _is_node_lost(cluster, task) or (
        node is not None and node.spec.availability is NodeAvailability.DRAIN
    )


def _restart_time(service: Service, ended: list[Task]) -> int | None:
    """Return the earliest start time of a slot's next task, or None if it must not restart."""
    if not ended:
        return 0
    policy = restart_policy_of(service.spec.task)
    last = ended[-1]
    succeeded = last.status.state is TaskState.COMPLETE
    restarts = policy.after_success if succeeded else policy.after_failure
    if not restarts:
        return None
    if policy.max_attempts and len(ended) > policy.max_attempts:
        return None
    doublings = min(len(ended) - 1, 16)
    delay = min(policy.delay << doublings, max(policy.delay, LONGEST_DELAY))
    return (last.status.timestamp or last.meta.updated_at or 0) + delay
