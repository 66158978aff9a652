"""Adapts the state in a backup to a cluster that has moved on since.

The backup's nodes are *unseen* until they connect. The mark is an engine label, because a node's
registration replaces its description, and nothing else does. Its value is the time of the restore.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from manager.cluster.nodes import set_keeper_answers
from manager.store import Transaction, View
from swarm.contract import UNSEEN_LABEL
from swarm.errors import PreconditionError
from swarm.model import Node, NodeState, NodeStatus, TaskState
from swarm.presence import is_down_with_keeper
from swarm.reports.restore import NOT_CONNECTED, is_unseen

MIN_CLOCK_JUMP: Final = 1 << 20
"""Smallest advance of the keys' Lamport clock. At the default period, it takes 700 years."""


def mark_unseen_nodes(tx: Transaction, manager_id: str) -> None:
    """Mark all nodes but the restoring manager as unseen, and withdraw their stored status."""
    for node in tx.nodes.all():
        description = node.description
        if node.id == manager_id or description is None or description.engine is None:
            continue
        labels = {**description.engine.labels, UNSEEN_LABEL: str(tx.now)}
        description = replace(description, engine=replace(description.engine, labels=labels))
        state = NodeState.DOWN if node.status.state is NodeState.DOWN else NodeState.UNKNOWN
        status = NodeStatus(
            state=state, message=NOT_CONNECTED, addr=node.status.addr, keeper=node.status.keeper
        )
        tx.update(replace(node, description=description, status=status))
        if is_down_with_keeper(node):
            set_keeper_answers(tx, node.id, answers=True)


def refuse_node_of_live_swarm(node: Node, heard_at: int) -> None:
    """Raise PreconditionError if an unseen node has heard from a manager since the restore.

    Its swarm has then outlived the restore, and this one is only a copy of it.
    """
    engine = node.description.engine if node.description else None
    restored_at = engine.labels.get(UNSEEN_LABEL, "") if engine else ""
    if restored_at.isdecimal() and int(restored_at) < heard_at:
        raise PreconditionError(
            "this node has had another manager since the restore, so it stays with that one"
        )


def skip_used_key_times(tx: Transaction, entropy: Callable[[int], bytes]) -> None:
    """Advance the Lamport clock of the network keys past the times used since the backup.

    Nodes tell keys apart by these times, so they would ignore a new key with a time that they know.
    The step is random, because the same backup may be restored twice.
    """
    cluster = tx.clusters.only()
    step = MIN_CLOCK_JUMP + int.from_bytes(entropy(3), "big")
    clock = cluster.encryption_key_lamport_clock + step
    tx.update(replace(cluster, encryption_key_lamport_clock=clock))


def skip_used_addresses(view: View) -> None:
    """Make every subnet continue its allocation half its size further on.

    The tasks that are newer than the backup most likely have the addresses that would come next.
    This changes the view outside a transaction, so it must be that of a backup.
    """
    for network in view.networks.all():
        for pool in view.pools(network.id):
            if pool.size:
                last = 0 if pool.cursor is None else pool.cursor - pool.low
                pool.cursor = pool.low + (last + pool.size // 2) % pool.size


def unconfirmed_services(view: View) -> tuple[str, ...]:
    """Return the IDs of the services that count on a task on an unseen node.

    That task may have been replaced after the backup, by one that the managers do not know.
    """
    services = set()
    for node in filter(is_unseen, view.nodes.all()):
        for task in view.tasks.by_node(node.id):
            is_wanted = task.desired_state <= TaskState.RUNNING
            is_live = task.status.state <= TaskState.RUNNING
            if is_wanted and is_live and task.service_id in view.services:
                services.add(task.service_id)
    return tuple(sorted(services))
