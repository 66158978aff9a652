"""Handles the work that Docker's manager has not finished: restart delays and updates.

This module does no I/O. Source: SwarmKit ``manager/orchestrator/taskinit``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from manager.cluster.tasks import is_active, is_live
from manager.scheduler.slots import Slot, group_by_slot
from manager.store import View
from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2, types_pb2
from swarm.model import Service, Task, TaskState, UpdateState
from swarm.specs import restart_policy_of, update_config_of


def keep_restart_delays(view: View, service: Service, messages: Sequence[objects_pb2.Task]) -> None:
    """Store in each waiting task of a service when it is due, which Docker has only in memory.

    Docker creates the next task as soon as one has ended, and starts it after the delay.
    """
    messages = _undo_late_replacements(messages)
    waiting = {
        task.id: task for task in messages if task.desired_state == types_pb2.TASK_STATE_READY
    }
    if not waiting:
        return
    tasks = [codec.decode(Task, message) for message in messages]
    for key, members in group_by_slot(service, tasks).items():
        slot = Slot(view, service, key, members)
        head = slot.head
        if head is None or head.id not in waiting or not is_live(head):
            continue
        is_first = slot.state.update is not None and not slot.state.restarts
        if is_first and any(is_live(task) and not is_active(task) for task in members):
            continue  # An update has created it, and waits only for its predecessor to stop.
        due = (head.meta.created_at or 0) + restart_policy_of(head.spec).delay
        codec.fill(waiting[head.id].slot_state, replace(slot.state, start_at=min(due, 2**63 - 1)))


def _undo_late_replacements(messages: Sequence[objects_pb2.Task]) -> list[objects_pb2.Task]:
    """Restore the waiting tasks that Docker's manager replaced during its shutdown.

    A stopping manager cancels its restart delays, and so replaces the waiting tasks of a drained
    node. Return all tasks except the new ones, which never got a node.
    """
    late = {
        task.slot
        for task in messages
        if task.slot and task.status.state == types_pb2.TASK_STATE_NEW
    }
    for task in messages:
        is_replaced = task.slot in late and task.desired_state == types_pb2.TASK_STATE_SHUTDOWN
        if is_replaced and task.status.state == types_pb2.TASK_STATE_READY:
            task.desired_state = types_pb2.TASK_STATE_READY
    return [task for task in messages if task.status.state != types_pb2.TASK_STATE_NEW]


def explain_update(service: Service, tasks: Sequence[objects_pb2.Task]) -> tuple[str, str]:
    """Say what an update in progress waits for, and how to end it. It may never end by itself."""
    name = service.spec.annotations.name
    status = service.update_status
    is_rollback = status is not None and status.state is UpdateState.ROLLBACK_STARTED
    problem = f"{'a rollback' if is_rollback else 'an update'} is in progress"
    way_out = f"give it settings that can start with 'docker service update {name}'"
    if not is_rollback and service.previous_spec is not None:
        way_out = f"run 'docker service rollback {name}', or {way_out}"
    for task in tasks:
        is_wanted = task.desired_state <= TaskState.RUNNING
        if is_wanted and task.status.state == types_pb2.TASK_STATE_PENDING and task.status.err:
            if update_config_of(service.spec).start_first:
                way_out = (
                    "if the old task is in its way, run 'docker service update --update-order"
                    f" stop-first {name}'; otherwise {way_out}"
                )
            return f"{problem}, but its next task cannot start: {task.status.err}", way_out
    return problem, f"wait if 'docker service ps {name}' shows progress; otherwise {way_out}"
