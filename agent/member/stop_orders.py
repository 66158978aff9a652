"""Prepares this node to take stop orders without a working daemon.

``docs/internals/gossip.md`` describes the whole exchange, and :mod:`agent.keeper.orders` the
keeper's side of it.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from agent.config import Options
from agent.keeper import order_files
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.keeper.order_listener import OrderListener
from agent.keeper.orders import Briefing
from agent.keeper.protocol import ORDERS
from agent.lifecycle.supervision import cancel
from agent.member.state import MemberInfo
from agent.member.stoppable_tasks import StoppableTasks
from agent.session.service import Session
from agent.tasks.container import Observed
from swarm.keeper_protocol import KEY_SIZE
from swarm.model import KeeperContact


class KeeperBriefer:
    """Keeps the keeper's briefing current, and takes stop orders until the daemon works."""

    def __init__(
        self,
        settings: Options,
        keeper: SocketKeeper | None,
        listener: Callable[[Path], OrderListener] = OrderListener,
    ) -> None:
        self._run_dir = settings.run_dir
        self._stop_lease = round(settings.stop_lease)
        self._duty = None if keeper is None else KeptSocket(keeper, ORDERS, self._run_dir)
        self._listener = listener(self._run_dir)
        self._listening: asyncio.Task[None] | None = None
        self._briefing: Briefing | None = None
        self._key = secrets.token_bytes(KEY_SIZE)
        self._is_stopping = False

    def take_over(self, group: asyncio.TaskGroup) -> None:
        """Take orders in place of the previous daemon's keeper, until :meth:`stop_listening`."""
        if self._duty is not None:
            self._duty.take_over()
        briefing = order_files.load_briefing(self._run_dir)
        if briefing is None:
            self.forget()
            return
        self._key = briefing.key
        self._save(replace(briefing, lease=self._stop_lease))
        self._listening = group.create_task(self._listener.listen())
        group.create_task(self._finish_stops(self._listening))

    async def check_membership(self, info: MemberInfo | None) -> None:
        """Stop taking orders if the briefing is left from an earlier membership."""
        if self._briefing is not None and (info is None or info.node_id != self._briefing.node_id):
            await self.stop_listening()
            self.forget()

    async def _finish_stops(self, listening: asyncio.Task[None]) -> None:
        await asyncio.wait([listening])
        await self._listener.finish_stops()

    async def stop_listening(self) -> None:
        """Release the port for gossip. From now on, tasks are stopped through assignments."""
        await cancel(self._listening)

    def contact(self, info: MemberInfo) -> KeeperContact | None:
        """Return how the managers can reach the keeper, or None if it will take no orders."""
        if self._duty is None:
            return None
        return KeeperContact(address=info.addresses.advertise, key=self._key)

    async def follow(
        self,
        session: Session,
        node_id: str,
        host: str,
        container: Callable[[str], Observed | None],
        engine_root: Callable[[], Path],
    ) -> None:
        """Rewrite the briefing whenever the node's tasks change, until cancelled.

        Args:
            session: has the tasks.
            node_id: this node's ID.
            host: the address on which gossip listens.
            container: returns the last observed container of a task, given its ID.
            engine_root: returns the root directory of the container engine.
        """
        await session.active()
        await self.stop_listening()
        await session.changes.until(lambda: session.has_all_tasks)
        earlier = self._briefing.tasks if self._briefing else {}
        stoppable = StoppableTasks(earlier, session.task, container, self._listener.is_visible)
        with session.changed_tasks.reader(task.id for task in session.tasks()) as changed:

            def update() -> bool:
                return stoppable.update(changed(), engine_root())

            def may_be_stopping(task_id: str) -> bool:
                return task_id in earlier or container(task_id) is not None

            update()
            while True:
                lease = self._stop_lease if self._is_stopping else 0
                tasks = dict(stoppable.by_id)
                self._save(
                    Briefing(node_id=node_id, key=self._key, host=host, lease=lease, tasks=tasks)
                )
                if earlier.keys() - tasks.keys():
                    order_files.prune_stop_signals(self._run_dir, may_be_stopping)
                earlier = tasks
                while not update():
                    await session.changes.changed()

    def ask_for_lease(self) -> None:
        """Have the keeper ask for a lease, in case the daemon's own request does not arrive."""
        self._is_stopping = True
        if self._briefing is not None:
            self._save(replace(self._briefing, lease=self._stop_lease))

    def forget(self) -> None:
        """Delete the briefing and its key, because the node is no longer in that cluster."""
        self._briefing = None
        self._key = secrets.token_bytes(KEY_SIZE)
        (self._run_dir / order_files.BRIEFING).unlink(missing_ok=True)
        self._set_duty(has_tasks=False)

    def _save(self, briefing: Briefing) -> None:
        if briefing != self._briefing:
            self._briefing = briefing
            order_files.save_briefing(self._run_dir, briefing)
            self._set_duty(has_tasks=bool(briefing.tasks))

    def _set_duty(self, *, has_tasks: bool) -> None:
        """Tell the keeper process whether to listen. It gets all its duties as sockets."""
        if self._duty is None or has_tasks == (self._duty.socket is not None):
            return
        with socket.socket(socket.AF_UNIX) as placeholder:
            self._duty.keep(placeholder if has_tasks else None)
