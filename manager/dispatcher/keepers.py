"""Asks the keepers of nodes that have no daemon which tasks run, and sends them stop orders.

This module decides nothing about tasks. It passes on the stops that the scheduler has ordered, as
the node's assignments would, and stores the answers. While the keeper of a node that is down
answers, replacements wait until their predecessors have ended.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from manager.clock import Clock
from manager.cluster.changes import transact_in_batches
from manager.cluster.nodes import set_keeper_answers
from manager.cluster.tasks import is_active, is_live
from manager.dispatcher.keeper_client import AskKeeper
from manager.dispatcher.live_tasks import list_live_tasks, may_be_announced
from manager.dispatcher.sessions import Sessions
from manager.dispatcher.task_status import after_exit, after_stop, has_same_facts
from manager.store import Change, Store, Transaction, View
from swarm import keeper_protocol, timing
from swarm.errors import WireError
from swarm.keeper_protocol import MAX_TASKS, NONCE_SIZE
from swarm.model import KeeperContact, Node, Task, TaskState, TaskStatus
from swarm.presence import LiveTasks, is_down_with_keeper, meaning_of
from swarm.util.durations import SECOND

SILENT_ROUNDS: Final = 5
"""A keeper that has stopped answering is asked only once in this many rounds."""

NODES_PER_ROUND: Final = 200
"""The list of live tasks, which goes to every node, waits one round for each this many nodes."""


@dataclass(slots=True)
class _Keeper:
    """What the leader knows about the keeper of an absent node.

    Attributes:
        unanswered: the number of rounds since its last answer. Unlike a time, this does not grow
            while the leader itself is stalled.
        wanted_lease: the lease that it asks for, in nanoseconds, or 0.
        tasks: the IDs of the node's live service tasks, and of those that were deleted unconfirmed.
        ended: those of them whose stop it has confirmed.
        exited: those of them that have exited by themselves.
        stop_at: the monotonic time from which each unwanted task is ordered to stop.
    """

    contact: KeeperContact
    has_answered: bool = False
    unanswered: int = 0
    wanted_lease: int = 0
    tasks: Sequence[str] = ()
    ended: set[str] = field(default_factory=set)
    exited: set[str] = field(default_factory=set)
    stop_at: dict[str, int] = field(default_factory=dict)

    @property
    def unconfirmed(self) -> list[str]:
        return [task_id for task_id in self.tasks if task_id not in self.ended]


class Keepers:
    """Keeps in touch with the keepers of absent nodes during one term of the leader.

    Attributes:
        live_tasks: the current list for the nodes' sessions.
    """

    def __init__(self, store: Store, sessions: Sessions, clock: Clock, rng: random.Random) -> None:
        self.live_tasks = LiveTasks()
        self._store = store
        self._sessions = sessions
        self._clock = clock
        self._rng = rng
        self._keepers: dict[str, _Keeper] = {}

    def take_over(self, node: Node) -> None:
        """Assume that a keeper that has answered the previous leader still answers."""
        if node.status.keeper and is_down_with_keeper(node):
            tasks = _live_task_ids(self._store.view, node.id)
            self._keepers[node.id] = _Keeper(node.status.keeper, has_answered=True, tasks=tasks)

    def follow_removals(self, changes: Sequence[Change]) -> None:
        """Track the keepers of removed nodes, whose daemons may have ended only just now."""
        for change in changes:
            node = change.old
            if change.new is None and isinstance(node, Node) and node.status.keeper:
                keeper = self._keepers.setdefault(node.id, _Keeper(node.status.keeper))
                keeper.tasks = sorted({*keeper.tasks, *_given_up(changes, node.id)})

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

    def _is_heard(self, keeper: _Keeper) -> bool:
        return keeper.has_answered and not self._is_silent(keeper)

    def _answers(self, node_id: str) -> bool:
        """Return whether a node's keeper answers. One without tasks is no longer asked."""
        keeper = self._keepers.get(node_id)
        return keeper is not None and bool(keeper.tasks) and self._is_heard(keeper)

    def wanted_lease(self, node_id: str) -> int:
        """Return the lease that a node's keeper asks for, in nanoseconds, or 0."""
        return self._keepers[node_id].wanted_lease if self._answers(node_id) else 0

    async def run(self, ask: AskKeeper, list_changed: Callable[[], None]) -> None:
        """Ask each absent node's keeper in every round, and update the list, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for round_number in itertools.count():
                self._find_keepers()
                if round_number % (len(self._store.view.nodes) // NODES_PER_ROUND + 1) == 0:
                    before = self.live_tasks
                    self._list_and_schedule_stops()
                    if self.live_tasks != before:
                        list_changed()
                for keeper in self._keepers.values():
                    if keeper.tasks:
                        self._ask(ask, keeper, group)
                await asyncio.sleep(timing.KEEPER_INTERVAL)

    def _find_keepers(self) -> None:
        """Track the keepers of absent nodes that have tasks that may run, or had such tasks.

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
            deleted = [it for it in keeper.unconfirmed if it not in view.tasks]
            keeper.tasks = _live_task_ids(view, node.id) + deleted
            if keeper.tasks or self._is_heard(keeper):
                self._keepers[node.id] = keeper
        for node_id, keeper in known.items():
            is_silent = self._is_silent(keeper)
            if node_id not in view.nodes and keeper.unconfirmed and not is_silent:
                self._keepers[node_id] = keeper

    def _list_and_schedule_stops(self) -> None:
        """Update the list, and delay the stop of each task that it omits until nodes have it."""
        view = self._store.view
        keepers = self._keepers
        stopping = {node_id: self._tasks_to_stop(node_id) for node_id in keepers}
        heard = {
            node_id: ids for node_id, ids in stopping.items() if self._is_heard(keepers[node_id])
        }
        live = self.live_tasks = list_live_tasks(view, heard)
        now = self._clock.monotonic()
        for node_id, keeper in keepers.items():
            earlier, keeper.stop_at = keeper.stop_at, {}
            for task_id in sorted(stopping[node_id]):
                task = view.tasks.get(task_id)
                is_omitted = task and may_be_announced(task) and task_id not in live.task_ids
                delay = timing.UNLIST_DELAY if is_omitted else 0
                keeper.stop_at[task_id] = earlier.get(task_id, now + round(delay * SECOND))

    def _tasks_to_stop(self, node_id: str) -> set[str]:
        view = self._store.view
        node = view.nodes.get(node_id)
        unconfirmed = set(self._keepers[node_id].unconfirmed)
        if node is None:
            return unconfirmed
        tasks = view.tasks.by_node(node_id)
        if not meaning_of(node).runs_tasks:
            return unconfirmed - {task.id for task in tasks if is_active(task)}
        # The daemon may still return, and would first move clients to the service's other tasks.
        removed = [task for task in tasks if task.desired_state is TaskState.REMOVE]
        services = {task.service_id for task in removed}
        continuing = {it for it in services if any(map(is_active, view.tasks.by_service(it)))}
        return unconfirmed & {task.id for task in removed if task.service_id not in continuing}

    def _ask(self, ask: AskKeeper, keeper: _Keeper, group: asyncio.TaskGroup) -> None:
        """Send a keeper this round's orders and queries."""
        keeper.unanswered += 1
        if self._is_silent(keeper) and keeper.unanswered % SILENT_ROUNDS:
            return
        now = self._clock.monotonic()
        due = [task_id for task_id, at in keeper.stop_at.items() if at <= now]
        for batch in _batches(due) or [()]:
            group.create_task(self._send(ask, keeper, batch, is_order=True))
        if self._is_heard(keeper):
            for batch in _batches([it for it in keeper.unconfirmed if it not in keeper.exited]):
                group.create_task(self._send(ask, keeper, batch, is_order=False))

    async def _send(
        self, ask: AskKeeper, keeper: _Keeper, task_ids: Sequence[str], *, is_order: bool
    ) -> None:
        contact = keeper.contact
        encode = keeper_protocol.encode_order if is_order else keeper_protocol.encode_query
        request = encode(contact.key, self._rng.randbytes(NONCE_SIZE), task_ids)
        reply = await ask(contact.address, request)
        try:
            answer = keeper_protocol.answer_untrusted(contact.key, request, reply or b"")
        except WireError:
            return
        keeper.has_answered = True
        keeper.unanswered = 0
        keeper.wanted_lease = answer.lease * SECOND
        gone = keeper.ended if is_order else keeper.exited
        for task_id, is_running in zip(task_ids, answer.running, strict=True):
            if not is_running:
                gone.add(task_id)

    async def review(self) -> None:
        """Store the stops and exits, and which of the nodes that are down have a keeper."""
        view = self._store.view
        task_ids = (task_id for keeper in self._keepers.values() for task_id in keeper.tasks)
        changed = [task_id for task_id in task_ids if self._new_status(view, task_id)]
        await transact_in_batches(self._store, changed, self._store_status)
        outdated = [node.id for node in self._store.view.nodes if self._is_outdated(node)]
        await transact_in_batches(self._store, outdated, self.store_reachability)

    def _new_status(self, view: View, task_id: str) -> TaskStatus | None:
        """Return a task's status according to its keeper, or None if that changes nothing."""
        task = view.tasks.get(task_id)
        if task is None or not is_live(task) or task.node_id not in self._keepers:
            return None
        keeper = self._keepers[task.node_id]
        if task_id in keeper.exited:
            status = after_exit(view, task)
            return None if has_same_facts(status, task.status) else status
        return after_stop(task) if task_id in keeper.ended else None

    def _store_status(self, tx: Transaction, task_id: str) -> None:
        if status := self._new_status(tx, task_id):
            status = replace(status, timestamp=tx.now, applied_at=tx.now)
            tx.update(replace(tx.tasks.require(task_id), status=status))

    def _is_outdated(self, node: Node) -> bool:
        is_down = not meaning_of(node).runs_tasks
        return is_down and is_down_with_keeper(node) != self._answers(node.id)

    def store_reachability(self, tx: Transaction, node_id: str) -> None:
        """Store whether the keeper of a node that is down answers."""
        node = tx.nodes.get(node_id)
        if node is not None and self._is_outdated(node):
            set_keeper_answers(tx, node_id, answers=self._answers(node_id))


def _live_task_ids(view: View, node_id: str) -> list[str]:
    live = filter(is_live, view.tasks.by_node(node_id))
    return [task.id for task in live if task.spec.attachment is None]


def _batches(task_ids: Sequence[str]) -> list[Sequence[str]]:
    return [task_ids[start : start + MAX_TASKS] for start in range(0, len(task_ids), MAX_TASKS)]


def _given_up(changes: Sequence[Change], node_id: str) -> Iterator[str]:
    """Yield the IDs of a node's live service tasks that the changes end or delete."""
    for change in changes:
        old, new = change.old, change.new
        if isinstance(old, Task) and old.node_id == node_id and old.spec.attachment is None:
            stays_live = isinstance(new, Task) and is_live(new)
            if is_live(old) and not stays_live:
                yield old.id
