"""The inputs that all steps of one plan share. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from manager.cluster.homes import MAX_AUTOMATIC_HOMES, homes_of
from manager.scheduler.nodes import NodeChooser
from manager.scheduler.plan import ServicePlan
from manager.scheduler.runs import Runs
from manager.scheduler.slots import Slot, SlotKey
from manager.scheduler.updates import Update
from manager.store import View
from swarm.model import Service, Task
from swarm.presence import Presence, presence_of
from swarm.reports.writers import must_stop_first
from swarm.settings.local_data import holds_data, is_labelled_sticky, may_have_homes


class Context:
    """A service and its cluster at one moment, and the plan that is being made for it.

    Attributes:
        start_first: a task does not wait for the earlier ones in its slot.
        homes: the nodes that have the data of sticky slots, by slot number.
        has_outdated_slots: a slot waited for its update when the plan began.
        spared_task: the ID of the stop-first task that serves on a drained node until another
            replica does elsewhere. It is empty if there is none.
    """

    def __init__(self, view: View, service: Service, now: int, refused: Mapping[str, str]) -> None:
        self.view = view
        self.service = service
        self.now = now
        self.plan = ServicePlan()
        self.update = Update(service, now)
        self.runs = Runs(view, service, now, self.plan)
        self.start_first = self.update.config.start_first and not must_stop_first(service.spec)
        self.is_labelled_sticky = is_labelled_sticky(service.spec)
        self._may_have_homes = may_have_homes(service.spec)
        self.homes = homes_of(view, service.spec)
        self.has_outdated_slots = False
        self.spared_task = ""
        self._refused = refused

    @cached_property
    def chooser(self) -> NodeChooser:
        """The chooser of nodes for the plan's new tasks."""
        return NodeChooser(self.view, self.service, self.now, self._refused)

    @cached_property
    def awaits_nodes(self) -> bool:
        """Whether some nodes have not yet reconnected after a change of leader."""
        return any(
            presence_of(node) is Presence.AWAITED and node.description for node in self.view.nodes
        )

    def slot(self, key: SlotKey, tasks: list[Task]) -> Slot:
        """Return the slot that has the given tasks."""
        slot = Slot(self.view, self.service, key, tasks)
        if self._may_have_homes and (key.number or self.service.job_status is not None):
            slot.stick(self.service, self.homes.get(key.number))
            if slot.home and not self._may_store_homes:
                slot.has_new_home = False
        return slot

    def is_tied(self, task: Task) -> bool:
        """Return whether a task's slot must stay with its data."""
        if self.is_labelled_sticky or task.slot in self.homes:
            return True
        return self._may_have_homes and holds_data(self.service.spec, task)

    @cached_property
    def _may_store_homes(self) -> bool:
        stored = self.view.clusters.only().slot_homes
        return self.is_labelled_sticky or len(stored) < MAX_AUTOMATIC_HOMES
