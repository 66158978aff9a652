"""Plans which tasks of a service to create, shut down or release. No I/O.

Tasks are spread over the nodes. If nothing else changes after a plan was carried out, the next plan is empty,
unless more than ``MAX_NEW_SLOTS`` tasks were missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, TypeAlias

from manager.cluster.service_spec import MAX_REPLICAS
from manager.cluster.tasks import is_current
from manager.scheduler.nodes import NodeChooser
from manager.scheduler.updates import ENDED_BY_THEMSELVES, PAUSED
from manager.store import View
from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import NodeAvailability, NodeState, Service, Task, TaskState, UpdateState
from swarm.scheduler.model import TaskPlacement

SECOND: Final = 1_000_000_000
RESTART_DELAY: Final = 5 * SECOND
"""Default delay before a task that has ended is replaced."""

MAX_RESTART_DELAY: Final = 60 * SECOND
"""The delay doubles with each failure in a slot, up to this."""

QUICK_TRIES: Final = 3
"""After this many ended tasks in a slot, the next one waits even if another node could try."""

MAX_NEW_SLOTS: Final = 2000
"""Empty slots that one plan fills. The cost of a plan depends on the tasks that exist, not on how many are asked for."""

SlotKey: TypeAlias = tuple[int, str]
"""(number of the replica, "") for replicated services, (0, node id) for global ones."""


@dataclass(slots=True, kw_only=True)
class ServicePlan:
    """What to do for one service.

    Attributes:
        place: tasks to create.
        shutdown: tasks to shut down; they are kept as history.
        release: tasks to shut down and delete.
        waiting: the first slot that no node can run now, and why.
        next_time: when to plan again even if nothing changes, in nanoseconds since the epoch.
    """

    place: list[TaskPlacement] = field(default_factory=list)
    shutdown: list[str] = field(default_factory=list)
    release: list[str] = field(default_factory=list)
    waiting: tuple[int, str] | None = None
    next_time: int | None = None


def plan_service(
    view: View, service: Service, now: int, refused: Mapping[str, str] | None = None
) -> ServicePlan:
    """Plan a service of any mode.

    A slot that no node can run has a pending task without a node, whose error says why.

    Args:
        view: the state of the cluster.
        service: the service.
        now: nanoseconds since the epoch.
        refused: why tasks of the service could not be placed on some nodes recently, by node id.
    """
    plan = ServicePlan()
    count, at_once = _size(service)
    is_job = service.job_status is not None
    chooser = NodeChooser(view, service, now, refused or {})
    pending: list[Task] = []
    tasks: dict[SlotKey, list[Task]] = {}
    for task in sorted(view.tasks.by_service(service.id), key=_age):
        if task.node_id:
            tasks.setdefault((task.slot, "" if task.slot else task.node_id), []).append(task)
        else:
            pending.append(task)
    if count is not None:
        wanted = _numbered_slots(count, tasks)
    else:
        wanted = [(0, node.id) for node in chooser.nodes]
        if not wanted:
            plan.waiting = 0, chooser.explain()
    for key in tasks.keys() - set(wanted):
        plan.release += [
            task.id
            for task in tasks[key]
            if task.desired_state < TaskState.REMOVE
            and (key[0] or _must_move(view, task))
            and not (is_job and task.status.state > TaskState.RUNNING)
        ]
    update = _update_config(service)
    start_first = update.order == specs_pb2.UPDATE_ORDER_START_FIRST
    slots = [_Slot(view, service, tasks.get(key, ())) for key in wanted]
    updates_left = (update.parallelism or len(wanted)) - sum(slot.is_changing for slot in slots)
    if is_job:
        updates_left = len(wanted)
    at_once -= sum(slot.current is not None for slot in slots)
    if service.update_status is not None and service.update_status.state in PAUSED:
        updates_left = 0
    if any(slot.outdated for slot in slots) and (delay := update.delay.ToNanoseconds()):
        started = (slot.current.status.timestamp or 0 for slot in slots if slot.current)
        if (earliest := max(started, default=0) + delay) > now:
            updates_left, plan.next_time = 0, earliest
    for key, slot in zip(wanted, slots, strict=True):
        plan.shutdown += [task.id for task in slot.lost]
        plan.release += [task.id for task in slot.surplus]
        outdated = [task.id for task in slot.outdated]
        if slot.current is not None:
            if slot.current.status.state is TaskState.RUNNING:
                plan.shutdown += outdated
            continue
        if outdated:
            if updates_left <= 0:
                continue
            updates_left -= 1
            if not start_first:
                plan.shutdown += outdated
                continue
        elif slot.is_stopping:
            continue
        time = _start_time(service, slot.ended)
        if time is None or at_once <= 0:
            continue
        if time > now and not (slot.was_rejected and not key[1] and chooser.has_untried_node):
            plan.next_time = min(time, plan.next_time or time)
            continue
        node_id = chooser.choose(key[1])
        if node_id is not None:
            at_once -= 1
            plan.place.append(TaskPlacement(node_id=node_id, service_id=service.id, slot=key[0]))
        elif plan.waiting is None:
            plan.waiting = key[0], chooser.explain()
    _keep_pending(plan, pending)
    return plan


def _size(service: Service) -> tuple[int | None, int]:
    """Return how many slots a service has, None for one on each node, and how many tasks may run at once."""
    if service.spec.replicated is not None:
        return service.spec.replicated.replicas, MAX_REPLICAS
    job = service.spec.replicated_job
    if job is None:
        return None, MAX_REPLICAS
    count = job.total_completions or job.max_concurrent or 1
    return count, job.max_concurrent or count


def _numbered_slots(count: int, occupied: Iterable[SlotKey]) -> list[SlotKey]:
    """Return the slots up to ``count`` that have tasks, and the first empty ones."""
    numbers = {number for number, _ in occupied if 1 <= number <= count}
    empty = (number for number in range(1, count + 1) if number not in numbers)
    return [(number, "") for number in sorted([*numbers, *islice(empty, MAX_NEW_SLOTS)])]


def _update_config(service: Service) -> specs_pb2.UpdateConfig:
    """Return how tasks are replaced; one at a time unless the service says otherwise."""
    status = service.update_status
    is_rollback = status is not None and status.state is UpdateState.ROLLBACK_STARTED
    data = service.spec.rollback if is_rollback else service.spec.update
    return (
        specs_pb2.UpdateConfig(parallelism=1)
        if data is None
        else specs_pb2.UpdateConfig.FromString(data)
    )


def _age(task: Task) -> tuple[int, str]:
    return task.meta.created_at or 0, task.id


def _keep_pending(plan: ServicePlan, pending: Iterable[Task]) -> None:
    """Release the pending tasks of a service, except for the one that the plan wants.

    They stay while tasks are being placed, because that may be refused.
    """
    for task in pending:
        if plan.waiting == (task.slot, task.status.err):
            plan.waiting = None
        elif not plan.place:
            plan.release.append(task.id)


class _Slot:
    """The tasks of one slot.

    Attributes:
        current: the task that is to stay.
        surplus: further tasks with the current spec.
        outdated: running tasks with an older spec.
        lost: tasks that must be replaced because their node is lost or drained.
        ended: tasks with the current spec that have ended by themselves, oldest first.
        is_stopping: an outdated task is shutting down.
    """

    def __init__(self, view: View, service: Service, tasks: Iterable[Task]) -> None:
        self.current: Task | None = None
        self.surplus: list[Task] = []
        self.outdated: list[Task] = []
        self.lost: list[Task] = []
        self.ended: list[Task] = []
        self.is_stopping = False
        for task in tasks:
            current = is_current(service, task)
            if task.status.state > TaskState.RUNNING:
                if current and task.status.state in ENDED_BY_THEMSELVES:
                    self.ended.append(task)
            elif task.desired_state > TaskState.RUNNING:
                self.is_stopping |= not current and not _is_node_lost(view, task)
            elif _must_move(view, task):
                self.lost.append(task)
            elif not current:
                self.outdated.append(task)
            elif self.current is None:
                self.current = task
            elif self.current.status.state < task.status.state:
                self.surplus.append(self.current)
                self.current = task
            else:
                self.surplus.append(task)

    @property
    def was_rejected(self) -> bool:
        """Whether the node of the last task could not run it, and another one may try at once."""
        return (
            0 < len(self.ended) < QUICK_TRIES and self.ended[-1].status.state is TaskState.REJECTED
        )

    @property
    def is_changing(self) -> bool:
        """Whether no task runs yet, except for slots that only wait for their update.

        Updates wait for such slots, so an update to a spec whose tasks crash stops by itself.
        """
        if self.current is None:
            return not self.outdated
        return self.current.status.state is not TaskState.RUNNING


def _is_node_lost(view: View, task: Task) -> bool:
    node = view.nodes.get(task.node_id)
    return node is None or node.status.state is NodeState.DOWN


def _must_move(view: View, task: Task) -> bool:
    """Return whether a task must be replaced on another node."""
    node = view.nodes.get(task.node_id)
    return (
        node is None
        or node.status.state is NodeState.DOWN
        or node.spec.availability is NodeAvailability.DRAIN
    )


def _start_time(service: Service, ended: list[Task]) -> int | None:
    """Return when the next task of a slot may start; None if the restart policy does not allow one."""
    if not ended:
        return 0
    restart = service.spec.task.restart
    policy = specs_pb2.RestartPolicy.FromString(restart or b"")
    condition = policy.condition if restart is not None else specs_pb2.RESTART_CONDITION_ANY
    last = ended[-1]
    only_failed = (
        condition == specs_pb2.RESTART_CONDITION_ON_FAILURE or service.job_status is not None
    )
    if (
        condition == specs_pb2.RESTART_CONDITION_NONE
        or (only_failed and last.status.state is TaskState.COMPLETE)
        or (policy.max_attempts and len(ended) > policy.max_attempts)
    ):
        return None
    delay = policy.delay.ToNanoseconds() if policy.HasField("delay") else RESTART_DELAY
    delay = min(delay << min(len(ended) - 1, 16), max(delay, MAX_RESTART_DELAY))
    return (last.status.timestamp or last.meta.updated_at or 0) + delay
