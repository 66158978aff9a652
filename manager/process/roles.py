"""Promotes and demotes managers; runs on the leader.

A promotion is stored at once. The node then gets a manager's certificate, starts a manager, and
joins the group of managers. A demotion first waits until the images that only this node has are
copied. It then removes the node from the group and stores the new role, with which the node gets a
worker's certificate.

Source: SwarmKit ``manager/role_manager.go``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from manager.cluster.changes import ChangeFeed
from manager.cluster.images import discards_images
from manager.cluster.node_move import with_role
from manager.replication import Log, NotLeaderError
from manager.store import Store, Transaction
from swarm.errors import InvariantError, SwarmError
from swarm.model import Node, NodeRole
from swarm.util.backoff import Backoff

RETRY_SECONDS: Final = 0.5

COPY_RETRY_SECONDS: Final = (1.0, 30.0)
"""First and longest pause after a departing manager's images could not be copied."""

log = structlog.get_logger(__name__)


async def apply_roles(
    store: Store, replication: Log, evacuate: Callable[[str], Awaitable[None]]
) -> None:
    """Promote or demote each node whose role differs from its desired role, until cancelled.

    ``evacuate`` returns once the swarm no longer depends on a manager's images.
    """
    changes = ChangeFeed(store, Node)
    evacuations = _Evacuations(evacuate)
    pending: set[str] = set()
    try:
        while True:
            max_wait = RETRY_SECONDS if pending else None
            batch = await changes.next(max_wait)
            items = store.view.nodes.all() if batch is None else [change.new for change in batch]
            nodes = [item for item in items if isinstance(item, Node)]
            pending |= {node.id for node in nodes if _has_wrong_role(node)}
            for node_id in tuple(pending):
                if _needs_evacuation(store, node_id) and not await evacuations.is_done(node_id):
                    continue
                await evacuations.end(node_id)
                if await _try_role(store, replication, node_id):
                    pending.discard(node_id)
    finally:
        await evacuations.close()


class _Evacuations:
    """Copies images in the background, so that other changes of role need not wait for that."""

    def __init__(self, evacuate: Callable[[str], Awaitable[None]]) -> None:
        self._evacuate = evacuate
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def is_done(self, node_id: str) -> bool:
        """Start a manager's evacuation if necessary, and return whether it ends in a moment."""
        if node_id not in self._tasks:
            self._tasks[node_id] = asyncio.create_task(self._run(node_id))
        task = self._tasks[node_id]
        await asyncio.wait([task], timeout=RETRY_SECONDS)
        if task.done():
            task.result()  # raises if a bug has ended it
        return task.done()

    async def end(self, node_id: str) -> None:
        """Forget a manager's evacuation, and cancel it if it is still running."""
        if task := self._tasks.pop(node_id, None):
            task.cancel()
            await asyncio.wait([task])

    async def close(self) -> None:
        for node_id in tuple(self._tasks):
            await self.end(node_id)

    async def _run(self, node_id: str) -> None:
        backoff = Backoff(*COPY_RETRY_SECONDS)
        while True:
            try:
                return await self._evacuate(node_id)
            except InvariantError:
                raise
            except SwarmError as error:
                log.warning("role.change_delayed", node=node_id, detail=str(error))
            await asyncio.sleep(backoff.failed())


def _needs_evacuation(store: Store, node_id: str) -> bool:
    node = store.view.nodes.get(node_id)
    if node is None or not _has_wrong_role(node):
        return False
    return node.spec.desired_role is NodeRole.WORKER and not discards_images(node.spec)


async def _try_role(store: Store, replication: Log, node_id: str) -> bool:
    """Give a node its desired role. Return False if that must be tried again."""
    try:
        await _apply_role(store, replication, node_id)
    except (InvariantError, NotLeaderError):
        raise
    except SwarmError as error:
        log.warning("role.change_delayed", node=node_id, detail=str(error))
        return False
    return True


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
