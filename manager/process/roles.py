"""Promotes and demotes managers; runs on the leader.

A promotion is stored at once. The node then gets a manager's certificate, starts a manager, and
joins the group of managers. A demotion first removes the node from the group and then stores the
new role, with which the node gets a worker's certificate.

Source: SwarmKit ``manager/role_manager.go``.
"""

from __future__ import annotations

from typing import Final

import structlog

from manager.cluster.changes import ChangeFeed
from manager.cluster.node_move import with_role
from manager.replication import Log, NotLeaderError
from manager.store import Store, Transaction
from swarm.errors import InvariantError, SwarmError
from swarm.model import Node, NodeRole

RETRY_SECONDS: Final = 0.5

log = structlog.get_logger(__name__)


async def apply_roles(store: Store, replication: Log) -> None:
    """Promote or demote each node whose role differs from its desired role, until cancelled."""
    changes = ChangeFeed(store, Node)
    pending: set[str] = set()
    while True:
        max_wait = RETRY_SECONDS if pending else None
        batch = await changes.next(max_wait)
        nodes = store.view.nodes.all() if batch is None else [change.new for change in batch]
        pending |= {node.id for node in nodes if isinstance(node, Node) and _has_wrong_role(node)}
        for node_id in tuple(pending):
            try:
                await _apply_role(store, replication, node_id)
            except (InvariantError, NotLeaderError):
                raise
            except SwarmError as error:
                log.warning("role.change_delayed", node=node_id, detail=str(error))
            else:
                pending.discard(node_id)


async def _apply_role(store: Store, replication: Log, node_id: str) -> None:
    node = store.view.nodes.get(node_id)
    if node is None or not _has_wrong_role(node):
        return
    role = node.spec.desired_role
    if role is NodeRole.WORKER:
        status = replication.status
        for member in status.members.values():
            if member.node_id == node_id:
                if member.raft_id == status.id:
                    await replication.transfer_leadership()  # the next leader removes this manager
                    return
                await replication.remove(member.raft_id)

    def build(tx: Transaction) -> None:
        current = tx.nodes.get(node_id)
        if current is not None and current.spec.desired_role is role:
            tx.update(with_role(current, role))

    await store.transact(build)
    log.info("role.changed", node=node_id, role=role.name.lower())


def _has_wrong_role(node: Node) -> bool:
    return node.role is not node.spec.desired_role
