"""Assigns new tasks to nodes, and starts the tasks that no longer have to wait.

This is the last step of planning. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, replace

from manager.cluster.tasks import (
    has_anonymous_volumes,
    has_started,
    is_active,
    is_assigned,
    is_live,
    is_pull_only,
    may_run_command,
)
from manager.scheduler.handover import needs_predecessors_room
from manager.scheduler.kept_files import node_with_files
from manager.scheduler.nodes import Choice, NodeChooser
from manager.scheduler.obstacles import Obstacles
from manager.scheduler.partners import nodes_of_partners
from manager.scheduler.plan import ServicePlan
from manager.scheduler.slots import NewTask, Slot
from manager.scheduler.volumes import (
    node_with_anonymous_volumes,
    why_not_at_files,
    why_not_at_pin,
    why_not_home,
)
from manager.store import View
from swarm.model import Node, Service, Task, TaskState
from swarm.presence import is_disconnected
from swarm.reports.rollout import RolloutWait, WaitCause
from swarm.specs import placement_of


@dataclass(frozen=True, slots=True, kw_only=True)
class Starter:
    """Assigns and starts the tasks of one service.

    Attributes:
        chooser: returns the service's node chooser, which most plans do not need.
        start_first: a task does not wait for the earlier ones in its slot.
        fixed: slots with a fixed address, which the earlier task has until it ends.
    """

    view: View
    service: Service
    plan: ServicePlan
    now: int
    chooser: Callable[[], NodeChooser]
    start_first: bool
    fixed: Container[int] = ()

    def run(self, slots: Sequence[Slot]) -> None:
        """Choose nodes for the slots' new tasks, and start the tasks that are ready."""
        unassigned: list[tuple[Slot, NewTask]] = []
        for slot in slots:
            head = slot.head
            if slot.new is None and head and slot.is_occupied and not slot.is_backing_off:
                if not is_assigned(head):
                    slot.new = NewTask(task_id=head.id, desired_state=head.desired_state)
                elif self._needs_other_node(slot, head):
                    slot.retire(head)
                    slot.add_task(slot.state)
                elif head.desired_state < TaskState.RUNNING and self._may_start(slot, head):
                    self._start(slot, head)
            if slot.new is not None:
                unassigned.append((slot, slot.new))
        if not unassigned:
            return
        for slot in slots:
            if not slot.changes and slot.new is None and slot.kept is None:
                continue
            for task in slot.tasks:
                stops = not is_active(slot.planned(task))
                if is_active(task) and is_live(task) and (stops or slot.new or task is slot.kept):
                    self.chooser().discount(task, stops=stops)
        # Room that an update has freed goes to the slot that it was taken from.
        # Slots with a home come first, so that the others spread around them.
        unassigned.sort(key=lambda entry: (not entry[0].home, not entry[0].state.paced))
        obstacles = Obstacles(
            self.view, self.service, slots, self._may_be_running, start_first=self.start_first
        )
        for slot, new in unassigned:
            self._assign(slot, new, obstacles.of(slot))

    def _needs_other_node(self, slot: Slot, head: Task) -> bool:
        """Return whether a kept task's replacement is waiting on a node that cannot run tasks.

        Such a node may keep sending heartbeats, so nothing else would end the wait.
        """
        if slot.kept is None or slot.is_outdated or slot.key.node_id:
            return False
        node = self.view.nodes.get(head.node_id)
        return is_disconnected(node) and head.desired_state is TaskState.READY

    def _start(self, slot: Slot, head: Task) -> None:
        if not is_pull_only(head):
            slot.change(head, desired_state=TaskState.RUNNING)
            slot.remember(start_at=self.now)
        elif not slot.is_outdated:
            slot.change(head, desired_state=TaskState.REMOVE, slot_state=None)
            slot.add_task(slot.state)

    def _may_start(self, slot: Slot, own: Task | None) -> bool:
        start_at = slot.state.start_at or 0
        if start_at > self.now:
            self.plan.wake(start_at, slot.key.number)
            return False
        earlier = [task for task in slot.tasks if task is not own and self._may_be_running(task)]
        if not self.start_first:
            return not earlier and slot.kept is None
        if (own is None or own.status.state < TaskState.READY) and self._must_prepare(slot):
            return False
        # A prepared task may have the ports, resources or volumes of a stopping one.
        is_prepared = own is not None and is_assigned(own)
        if is_prepared and needs_predecessors_room(self.view, slot):
            return False
        return not is_prepared or all(is_active(slot.planned(task)) for task in earlier)

    def _must_prepare(self, slot: Slot) -> bool:
        """Return whether only a prepared task can tell if start-first is possible in a slot.

        It goes to its predecessor's node, where it may need that task's volumes or room.
        """
        reserving = self.view.tasks.reserving(slot.home) if slot.home else ()
        running = [task for task in slot.tasks if has_started(task) and self._may_be_running(task)]
        return any(has_anonymous_volumes(task) or task in reserving for task in running)

    def _may_be_running(self, task: Task) -> bool:
        return may_run_command(self.view, task)

    def _assign(self, slot: Slot, new: NewTask, obstacle: RolloutWait | None) -> None:
        pending = slot.head if new.task_id else None
        may_start = self._may_start(slot, pending)
        if may_start:
            new.desired_state = TaskState.RUNNING
        # A task that must wait may go to its node already, which then pulls the image. But a
        # desired state cannot be lowered again, so a task that is to be RUNNING stays unassigned.
        may_prepare = slot.key.number not in self.fixed
        is_prepared_first = new.desired_state is TaskState.READY and self._must_prepare(slot)
        takes_room = not self.start_first or is_prepared_first
        if slot.kept is not None and takes_room:
            may_prepare = True
            new.predecessor = slot.kept
        may_assign = may_start or (may_prepare and new.desired_state is TaskState.READY)
        if may_assign and obstacle is None:
            choice = self._choose(slot, takes_room=takes_room)
            if choice is not None:
                new.node_id, new.resources = choice
                if may_start and (pending or slot.state.start_at is not None):
                    slot.state = replace(slot.state, start_at=self.now)
                return
            obstacle = self._explain(slot)
        if obstacle is not None:
            slot.wait = obstacle
            new.error = obstacle.text
        self.plan.is_waiting = True
        if (
            pending
            and pending.desired_state == new.desired_state
            and pending.status.err == new.error
        ):
            slot.new = None

    def _explain(self, slot: Slot) -> RolloutWait:
        if text := why_not_at_pin(self.view, self.service):
            if slot.home:
                return RolloutWait(WaitCause.HOME, text, node_id=slot.home)
            return RolloutWait(WaitCause.PLACEMENT, f"no suitable node ({text})")
        if slot.home:
            return why_not_home(self.view, self.service, slot, self.chooser().explain)
        if node := self._node_with_files(slot):
            return why_not_at_files(node, self.chooser().explain)
        reasons = self.chooser().explain(self.view.nodes.get(slot.key.node_id))
        return RolloutWait(WaitCause.PLACEMENT, f"no suitable node{reasons}")

    def _node_with_files(self, slot: Slot) -> Node | None:
        """Return the node to which only the files of an earlier container tie a slot's task."""
        if slot.home or slot.key.node_id:
            return None
        return node_with_files(self.view, self.service, slot.state)

    def _preferred(self, slot: Slot) -> list[Node]:
        """Return the nodes that have volumes for a slot, although it may run on others."""
        last = node_with_anonymous_volumes(self.view, slot)
        return [*nodes_of_partners(self.view, self.service), *filter(None, [last])]

    def _choose(self, slot: Slot, *, takes_room: bool) -> Choice | None:
        """Choose a node. With ``takes_room``, the task may use what its predecessor reserves."""
        chooser = self.chooser()
        nodes = self.view.nodes
        only = nodes.get(slot.home or slot.key.node_id)
        if slot.home and only is None:
            return None
        target = nodes.get(slot.move_to)
        if node := self._node_with_files(slot):
            target = node
            if not (self.start_first and slot.kept):  # Both tasks may not fit on one node.
                only = node
        if target is not None and only is None:
            choice = chooser.choose_only(target)
            if choice is not None:
                return choice
        # Prefer the node that has pulled the image, or that only the predecessor makes look full.
        pulling = [task for task in slot.tasks if is_pull_only(task) and is_live(task)]
        earlier = pulling + [task for task in slot.tasks if self._may_be_running(task)]
        for node in self._preferred(slot) if only is None else ():
            there = [task for task in earlier if task.node_id == node.id]
            choice = chooser.choose_only(node) or self._choose_in_place(
                slot, there, takes_room=takes_room
            )
            if choice is not None:
                return choice
        has_limit = placement_of(self.service.spec.task).max_replicas > 0
        if pulling or (has_limit and slot.kept is not None and not self.start_first):
            choice = self._choose_in_place(slot, earlier, takes_room=takes_room)
            if choice is not None:
                return choice
        choice = chooser.choose() if only is None else chooser.choose_only(only)
        return choice or self._choose_in_place(slot, earlier, takes_room=takes_room)

    def _choose_in_place(
        self, slot: Slot, earlier: list[Task], *, takes_room: bool
    ) -> Choice | None:
        """Try to place a replacement on the node of the task that it replaces."""
        earlier = [task for task in earlier if slot.home in {"", task.node_id}]
        node = self.view.nodes.get(earlier[0].node_id) if earlier else None
        if node is None:
            return None
        ids = [task.id for task in earlier if task.node_id == node.id]
        kept = [task.id for task in earlier if task.id in ids and is_active(slot.planned(task))]
        stopping = ids if takes_room else ()
        return self.chooser().choose_in_place(node, stopping=stopping, kept=kept)
