"""The result of planning a service."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from manager.scheduler.slots import Slot
from swarm.model import JobStatus, TaskState, UpdateStatus
from swarm.reports.rollout import OldVersion, RolloutWait


@dataclass(slots=True, kw_only=True)
class Survey:
    """All slots of a service as a plan leaves them, for the report of its rollout.

    Attributes:
        slots: all slots, including those that are being removed.
        wanted: those that should have a task.
        frozen: those of a global service that keep their task, but get no new one.
        involved: those that an update counts.
        obstacle: what holds up the update.
        old_version: the tasks of an earlier spec that keep serving.
        is_failing: the update has just failed, so the slots were not planned.
    """

    slots: Collection[Slot] = ()
    wanted: Sequence[Slot] = ()
    frozen: Sequence[Slot] = ()
    involved: Sequence[Slot] = ()
    obstacle: RolloutWait | None = None
    old_version: OldVersion | None = None
    is_failing: bool = False

    @property
    def vacated(self) -> list[Slot]:
        """The slots of a global service on nodes that are down, drained or excluded."""
        present = {slot.key for slot in (*self.wanted, *self.frozen)}
        return [slot for slot in self.slots if slot.key.node_id and slot.key not in present]


@dataclass(slots=True, kw_only=True)
class ServicePlan:
    """The changes that the scheduler has planned for one service.

    Attributes:
        slots: the slots that change. The changes of one slot are committed together.
        status: the new status of the service's update. ``ROLLBACK_STARTED`` requests a rollback.
        job: the new status of a scheduled job.
        timers: when to plan again even if nothing changes, by slot number. The key None stands for
            the whole service.
        is_waiting: a task has no node, and may get one when other tasks end.
        steady: the slots of a service that is complete and up to date. As long as only their tasks
            change, each can be planned on its own.
        survey: the state of all slots. It is empty if only some were planned.
    """

    slots: list[Slot] = field(default_factory=list)
    status: UpdateStatus | None = None
    job: JobStatus | None = None
    timers: dict[int | None, int] = field(default_factory=dict)
    is_waiting: bool = False
    steady: frozenset[int] = frozenset()
    survey: Survey = field(default_factory=Survey)

    def wake(self, time: int, slot: int | None = None) -> None:
        """Request that a slot, or the whole service, be planned again at ``time``."""
        self.timers[slot] = min(time, self.timers.get(slot, time))

    @property
    def stopped(self) -> list[str]:
        """The ids of the live tasks that this plan shuts down or removes."""
        task_ids = []
        for slot in self.slots:
            for task in slot.tasks:
                if task.desired_state > TaskState.RUNNING or task.status.state > TaskState.RUNNING:
                    continue
                if slot.planned(task).desired_state > TaskState.RUNNING:
                    task_ids.append(task.id)
        return task_ids

    @property
    def created(self) -> int:
        """The number of tasks that this plan creates."""
        return sum(slot.new is not None and not slot.new.task_id for slot in self.slots)
