"""Lets requests wait for a node that is starting, joining or leaving."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from agent.member.state import RunDirectory
from agent.member.status import Lifecycle, MemberStatus
from agent.networks.gate import MAX_WAIT_SECONDS

STARTING_TIMEOUT: Final = 30.0
"""How long a command waits for a manager process that is starting, in seconds."""

FIRST_SESSION_TIMEOUT: Final = 20.0
"""Seconds after a node's start in which ``docker info`` waits for its session, as on dockerd."""

NETWORKS_TIMEOUT: Final = 15.0
"""How long a new container waits for this node's networks to start, in seconds.

After a reboot, they cannot start until a manager responds.
"""


class MemberWaits:
    """Waits for a state of the node. A timeout is no error: the caller looks at the state."""

    def __init__(self, status: MemberStatus, run_dir: RunDirectory) -> None:
        self._status = status
        self._run_dir = run_dir

    def expect_session(self) -> None:
        """Begin the period in which :meth:`for_start` waits."""
        now = asyncio.get_running_loop().time()
        self._status.membership.expect_session(now + FIRST_SESSION_TIMEOUT)

    async def for_start(self) -> None:
        """Wait for the first session if the node was just restarted, unlocked or recovered."""
        seconds = self._status.membership.start_deadline - asyncio.get_running_loop().time()
        if seconds > 0:
            await self._wait_urgently(
                lambda: self._status.local_node_state is not Lifecycle.PENDING, seconds
            )

    async def for_leave(self, node_id: str) -> None:
        """Wait until this host is no longer the node with this ID."""
        await self._status.changes.until(
            lambda: self._status.info is None or self._status.info.node_id != node_id
        )

    async def for_manager(self) -> None:
        """Wait briefly for a starting manager, which would seem to be unlocked or broken."""
        if self._status.manager is not None:
            await self._status.manager.started(STARTING_TIMEOUT)

    async def for_restore(self) -> None:
        """Wait until a restarted daemon has taken over the networks of its previous run.

        Requests that concern endpoints cannot be answered before then.
        """
        if self._run_dir.has_routers:
            await self.for_networks()

    async def for_networks(self) -> None:
        """Wait for the networks to start, for longer while their start makes progress."""
        starting = {Lifecycle.PENDING, Lifecycle.ACTIVE}

        def is_settled() -> bool:
            if self._status.info is None or self._status.lifecycle not in starting:
                return True
            return self._status.current_networks is not None

        await self._status.changes.until(is_settled, NETWORKS_TIMEOUT)
        await self._status.changes.until(
            lambda: is_settled() or not self._status.is_starting_networks,
            MAX_WAIT_SECONDS - NETWORKS_TIMEOUT,
        )

    async def until_active(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the session and gossip to start.

        A timeout is not an error, because other managers may still be down or locked. If this
        manager is locked, there is nothing to wait for.
        """

        def is_active() -> bool:
            running = self._status.running
            return self._status.lifecycle is Lifecycle.ACTIVE and bool(running and running.gossip)

        await self._wait_urgently(
            lambda: is_active() or self._status.lifecycle is Lifecycle.LOCKED, seconds
        )

    async def _wait_urgently(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait up to ``seconds`` for a condition, with a shorter backoff between sessions."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    with contextlib.ExitStack() as stack:
                        if self._status.running is not None:
                            stack.enter_context(self._status.running.session.urgently())
                        await self._status.changes.changed()
