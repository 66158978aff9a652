"""Gives a lost node's pins and homes to the node that the operator names as its successor."""

from __future__ import annotations

from dataclasses import replace

from manager.cluster.services import move_pin
from manager.cluster.tasks import is_active
from manager.store import Transaction, name_of
from swarm.errors import PreconditionError
from swarm.model import TaskState
from swarm.reports.restore import is_lost


def follow_successor(tx: Transaction, name: str, old: str, new: str) -> None:
    """Move the pin and the homes of the service ``name``. Its homes may have outlived it."""
    successor = tx.nodes.require(new)
    if not is_lost(tx.nodes.get(old)):
        raise PreconditionError(f"node {old} is not down, so its services stay there")
    cluster = tx.clusters.only()
    homes = list(cluster.slot_homes)
    for position, home in enumerate(homes):
        if (home.service, home.node_id) == (name, old):
            homes[position] = replace(home, node_id=new, hostname=name_of(successor)[:64])
    if tuple(homes) != cluster.slot_homes:
        tx.update(replace(cluster, slot_homes=tuple(homes)))
    service = tx.services.find(name)
    if service is None:
        return
    move_pin(tx, service, old, new)
    for task in tx.tasks.by_service(service.id):
        if task.node_id == old and is_active(task) and task.status.state <= TaskState.RUNNING:
            tx.update(replace(task, desired_state=TaskState.SHUTDOWN))
