"""The result of planning a service."""

from __future__ import annotations

from dataclasses import dataclass, field

from manager.scheduler.slots import Slot
from swarm.model import JobStatus, TaskState, UpdateStatus


@dataclass(slots=True, kw_only=True)
class ServicePlan:
    """What to do for one service.

    Attributes:
        slots: the slots that change. The changes of one slot are committed together.
        status: the new status of the service's update; ``ROLLBACK_STARTED`` asks for a rollback.
        job: the new status of a scheduled job.
        timers: when to plan again even if nothing changes, by slot number; None is the whole service.
        is_waiting: a task has no node, and may get one when other tasks end.
        steady: the slots of a service that is complete and up to date. As long as only their tasks change, each can
            be planned by itself.
        hides_nodes: pending tasks of a global service name their node only in the slot state. A 0.1.0 manager would
            take them for assigned ones and wait forever.
    """

    slots: list[Slot] = field(default_factory=list)
    status: UpdateStatus | None = None
    job: JobStatus | None = None
    timers: dict[int | None, int] = field(default_factory=dict)
    is_waiting: bool = False
    steady: frozenset[int] = frozenset()
    hides_nodes: bool = False

    def wake(self, time: int, slot: int | None = None) -> None:
        """Ask for a slot, or the whole service, to be planned again at a time."""
        self.timers[slot] = min(time, self.timers.get(slot, time))

    @property
    def stopped(self) -> list[str]:
        """The ids of the live tasks that this plan shuts down or removes."""
        return [
            task.id
            for slot in self.slots
            for task in slot.tasks
            if task.desired_state <= TaskState.RUNNING >= task.status.state
            and slot.planned(task).desired_state > TaskState.RUNNING
        ]

    @property
    def created(self) -> int:
        """The number of tasks that this plan creates."""
        return sum(slot.new is not None and not slot.new.task_id for slot in self.slots)
