"""Chooses the slots to move when a service is rebalanced. This module does no I/O.

The moves are stored in the slots' states, and carried out as an update in which these slots count
as outdated.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, NamedTuple

from manager.cluster.homes import homes_of
from manager.cluster.services import ACTIVE, PAUSED, UpdateKind, has_external_scheduler
from manager.cluster.tasks import is_active, status_time
from manager.scheduler.nodes import NodeChooser
from manager.scheduler.slots import Slot, group_by_slot
from manager.store import Transaction, View
from swarm.contract import STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.model import Service, SlotState, Task, TaskState, UpdateState, UpdateStatus
from swarm.settings.local_data import is_labelled_sticky, unprotected_data
from swarm.status_messages import is_rebalance

MAX_MOVES: Final = 500
"""Maximum number of slots that one rebalance moves."""


class Move(NamedTuple):
    """A task to move, the state of its slot, and the destination node."""

    task: Task
    state: SlotState
    node_id: str


def plan_moves(view: View, service: Service, now: int) -> list[Move]:
    """Return the fewest moves that spread a service evenly over the nodes.

    Raise PreconditionError if the service's tasks must not move.
    """
    if reason := _why_not(view, service):
        raise PreconditionError(
            f"cannot rebalance service {service.spec.annotations.name}: {reason}"
        )
    movable: dict[str, list[tuple[Task, SlotState]]] = {}
    for key, tasks in sorted(group_by_slot(service, view.tasks.by_service(service.id)).items()):
        slot = Slot(view, service, key, tasks)
        head = slot.head
        if key.number and head and is_active(head) and head.status.state is TaskState.RUNNING:
            movable.setdefault(head.node_id, []).append((head, slot.state))
    counts = {node_id: len(heads) for node_id, heads in movable.items()}
    chooser = NodeChooser(view, service, now, {})
    moves = []
    for source, target in chooser.even_out(counts, MAX_MOVES):
        task, state = movable[source].pop()
        moves.append(Move(task, state, target))
    return moves


def start_rebalance(tx: Transaction, service: Service) -> list[Move]:
    """Start rebalancing a service, and return the moves that :func:`plan_moves` chose."""
    moves = plan_moves(tx, service, tx.now)
    for task, state, node_id in moves:
        marked = replace(
            state,
            move_to=node_id,
            update=tx.now,
            paced=False,
            failed_task="",
            settled_at=status_time(task),
        )
        tx.update(replace(task, slot_state=marked))
    if moves:
        message = f"{UpdateKind.REBALANCE} in progress"
        status = UpdateStatus(
            state=UpdateState.UPDATING, started_at=tx.now, message=message, rebalance=True
        )
        tx.update(replace(service, update_status=status))
    return moves


def _why_not(view: View, service: Service) -> str:
    status = service.update_status
    state = status.state if status else None
    if service.stopped:
        return "it is stopped"
    if service.spec.replicated is None:
        return "it is not a replicated service"
    if has_external_scheduler(view, service):
        return "it has an external scheduler"
    if is_labelled_sticky(service.spec) or homes_of(view, service.spec):
        return "it is sticky, so its slots stay with their data"
    if data := unprotected_data(service.spec):
        return (
            f"its tasks would leave {', '.join(data)} behind;"
            f" add the label {STICKY_LABEL}=false if they may"
        )
    if state in ACTIVE:
        return "an update or rebalance is in progress; wait until it has completed"
    if state in PAUSED and not (status and is_rebalance(status)):
        return "its update is paused; resume it or roll it back first"
    return ""
