"""Sends stop orders to the keepers of nodes that have no daemon, and stores their answers.

This module decides nothing about tasks. Once a node is down, it passes on the stops that the
scheduler has ordered, as the node's assignments would. For as long as the keeper answers, the node
keeps a lease in its status, which makes replacements wait until their predecessors have ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from manager.clock import Clock
from manager.cluster.changes import transact_in_batches
from manager.cluster.nodes import set_lease
from manager.cluster.tasks import is_active, is_live
from manager.dispatcher.sessions import Sessions
from manager.store import Store, Transaction
from swarm import keeper_protocol, timing
from swarm.contract import GOSSIP_PORT
from swarm.errors import WireError
from swarm.keeper_protocol import MAX_ORDER, MAX_TASKS, NONCE_SIZE
from swarm.model import KeeperContact, Node, NodeLease, TaskState
from swarm.presence import meaning_of
from swarm.util.durations import SECOND

SILENT_ROUNDS: Final = 5
"""A keeper that has stopped answering is asked only once in this many rounds."""

AskKeeper: TypeAlias = Callable[[str, bytes], Awaitable[bytes | None]]
"""The signature of :func:`ask_keeper`."""


async def ask_keeper(address: str, order: bytes, port: int = GOSSIP_PORT) -> bytes | None:
    """Send an order to a keeper, and return the reply. Return None if none arrives in time."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    # A socket each, so that datagrams that wait for a dead host's MAC fill no shared buffer. It is
    # not connected, because a host with several addresses may reply from another one.
    with (
        contextlib.suppress(OSError),
        socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock,
    ):
        sock.sendto(order, (address, port))
        async with asyncio.timeout(timing.KEEPER_TIMEOUT):
            return await asyncio.get_running_loop().sock_recv(sock, MAX_ORDER)
    return None


@dataclass(slots=True)
class _Keeper:
    """What the leader knows about the keeper of an absent node.

    Attributes:
        unanswered: the number of rounds since its last answer. Unlike a time, this does not grow
            while the leader itself is stalled.
        wanted_lease: the lease that it asks for, in nanoseconds, or 0.
        tasks: the IDs of the node's live service tasks, and of those that were deleted unconfirmed.
        ended: those of them whose stop it has confirmed.
    """

    contact: KeeperContact
    has_answered: bool = False
    unanswered: int = 0
    wanted_lease: int = 0
    tasks: Sequence[str] = ()
    ended: set[str] = field(default_factory=set)

    @property
    def unconfirmed(self) -> list[str]:
        return [task_id for task_id in self.tasks if task_id not in self.ended]


class Keepers:
    """Keeps in touch with the keepers of absent nodes during one term of the leader."""

    def __init__(self, store: Store, sessions: Sessions, clock: Clock, rng: random.Random) -> None:
        self._store = store
        self._sessions = sessions
        self._clock = clock
        self._rng = rng
        self._keepers: dict[str, _Keeper] = {}

    def take_over(self, node: Node) -> None:
        """Assume that a keeper that has answered the previous leader still answers."""
        status = node.status
        if status.keeper and status.lease and not meaning_of(node).runs_tasks:
            self._keepers[node.id] = _Keeper(status.keeper, has_answered=True)

    def forget(self, node_id: str) -> None:
        """Forget the keeper of a node whose daemon has opened a session."""
        self._keepers.pop(node_id, None)

    def is_silent(self, node_id: str) -> bool:
        """Return whether a keeper has left orders unanswered for the heartbeat timeout."""
        return node_id in self._keepers and self._is_silent(self._keepers[node_id])

    def _is_silent(self, keeper: _Keeper) -> bool:
        timeout = timing.MISSED_HEARTBEATS * self._sessions.period / SECOND
        limit = max(timeout, timing.MIN_HOST_SILENCE)
        return keeper.unanswered * timing.KEEPER_INTERVAL > limit

    def _answers(self, node_id: str) -> bool:
        keeper = self._keepers.get(node_id)
        return keeper is not None and keeper.has_answered and not self.is_silent(node_id)

    def wanted_lease(self, node_id: str) -> int:
        """Return the lease that a node's keeper asks for, in nanoseconds, or 0."""
        return self._keepers[node_id].wanted_lease if self._answers(node_id) else 0

    async def run(self, ask: AskKeeper) -> None:
        """Send each absent node's keeper an order in every round, until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                self._find_keepers()
                for node_id, keeper in self._keepers.items():
                    keeper.unanswered += 1
                    if self.is_silent(node_id) and keeper.unanswered % SILENT_ROUNDS:
                        continue
                    task_ids = self._tasks_to_stop(node_id, keeper)
                    for start in range(0, len(task_ids) or 1, MAX_TASKS):
                        batch = task_ids[start : start + MAX_TASKS]
                        group.create_task(self._send_order(ask, keeper, batch))
                await asyncio.sleep(timing.KEEPER_INTERVAL)

    def _find_keepers(self) -> None:
        """Track the keepers of absent nodes for as long as these have tasks that may run.

        That includes nodes that have been removed since, unless their keepers are silent.
        """
        view = self._store.view
        now = self._clock.monotonic()
        known, self._keepers = self._keepers, {}
        for node in view.nodes:
            if node.status.keeper is None or not self._sessions.is_absent(node.id, now):
                continue
            keeper = known.get(node.id) or _Keeper(node.status.keeper)
            keeper.contact = node.status.keeper
            live = filter(is_live, view.tasks.by_node(node.id))
            deleted = [it for it in keeper.unconfirmed if it not in view.tasks]
            keeper.tasks = [task.id for task in live if task.spec.attachment is None] + deleted
            if keeper.tasks:
                self._keepers[node.id] = keeper
        for node_id, keeper in known.items():
            is_silent = self._is_silent(keeper)
            if node_id not in view.nodes and keeper.unconfirmed and not is_silent:
                self._keepers[node_id] = keeper

    def _tasks_to_stop(self, node_id: str, keeper: _Keeper) -> list[str]:
        view = self._store.view
        node = view.nodes.get(node_id)
        if meaning_of(node).runs_tasks:
            return []  # The daemon may still return, and would drain the tasks' connections first.
        if node is None:
            return keeper.unconfirmed
        wanted = {task.id for task in view.tasks.by_node(node_id) if is_active(task)}
        return [task_id for task_id in keeper.unconfirmed if task_id not in wanted]

    async def _send_order(self, ask: AskKeeper, keeper: _Keeper, task_ids: Sequence[str]) -> None:
        contact = keeper.contact
        order = keeper_protocol.encode_order(contact.key, self._rng.randbytes(NONCE_SIZE), task_ids)
        reply = await ask(contact.address, order)
        try:
            answer = keeper_protocol.answer_untrusted(contact.key, order, reply or b"")
        except WireError:
            return
        keeper.has_answered = True
        keeper.unanswered = 0
        keeper.wanted_lease = answer.lease * SECOND
        for task_id, is_running in zip(task_ids, answer.running, strict=True):
            if not is_running:
                keeper.ended.add(task_id)

    async def review(self) -> None:
        """Store the confirmed stops, and which of the nodes that are down have a keeper."""
        ended = [
            task_id
            for keeper in self._keepers.values()
            for task_id in keeper.tasks
            if task_id in keeper.ended
        ]
        await transact_in_batches(self._store, ended, _store_stop)
        outdated = [node.id for node in self._store.view.nodes if self._is_outdated(node)]
        await transact_in_batches(self._store, outdated, self.store_reachability)

    def _is_outdated(self, node: Node) -> bool:
        has_lease = node.status.lease is not None
        return not meaning_of(node).runs_tasks and has_lease != self._answers(node.id)

    def store_reachability(self, tx: Transaction, node_id: str) -> None:
        """Store whether a down node's keeper answers, as an empty lease in the node's status."""
        node = tx.nodes.get(node_id)
        if node is not None and self._is_outdated(node):
            set_lease(tx, node_id, NodeLease() if self._answers(node_id) else None)


def _store_stop(tx: Transaction, task_id: str) -> None:
    task = tx.tasks.get(task_id)
    if task is not None and is_live(task):
        status = replace(
            task.status,
            state=TaskState.SHUTDOWN,
            message="shutdown",
            err="",
            container=task.status.container and replace(task.status.container, pid=0),
            timestamp=tx.now,
            applied_at=tx.now,
        )
        tx.update(replace(task, status=status))
