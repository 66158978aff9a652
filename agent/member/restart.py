"""Announces a planned stop of the daemon, so that the managers wait for it to return."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog

from agent.session.events import SessionPhase
from agent.session.service import Session
from swarm.contract import RESTART_NOTICE
from swarm.linux.shutdown import is_shutting_down
from swarm.model import TaskState
from swarm.presence import Presence, presence_of
from swarm.timing import ANNOUNCE_TIMEOUT

log = structlog.get_logger(component="member")


async def announce_restart(
    session: Session, seconds: float, stays_up: Callable[[], bool], on_request: Callable[[], None]
) -> None:
    """Ask the managers for a lease, if this node has tasks that will outlive the daemon.

    Args:
        session: this node's session.
        seconds: the duration of the lease.
        stays_up: returns False if the host is shutting down. It may block.
        on_request: is called before the managers are asked.
    """
    if session.phase is SessionPhase.ACTIVE:
        await session.changes.until(lambda: session.has_all_tasks, ANNOUNCE_TIMEOUT)
    has_tasks = any(
        task.spec.attachment is None and task.status.state <= TaskState.RUNNING
        for task in session.tasks()
    )
    try:
        async with asyncio.timeout(2 * ANNOUNCE_TIMEOUT):  # All threads may be waiting for a disk.
            if not has_tasks or not await asyncio.to_thread(stays_up):
                return
    except TimeoutError:
        log.warning("restart.unannounced", reason="cannot tell whether the host is shutting down")
        return

    def is_stored() -> bool:
        return presence_of(session.node) is Presence.STOPPED

    on_request()
    if session.phase in {SessionPhase.ACTIVE, SessionPhase.REGISTERING}:
        session.request_lease(RESTART_NOTICE, seconds)
        with session.urgently():
            await session.changes.until(is_stored, ANNOUNCE_TIMEOUT)
    if is_stored():
        log.info("restart.announced", lease=seconds)
    else:
        log.warning("restart.unannounced", reason="no manager answered; the keeper asks again")


def host_stays_up() -> bool:
    """Return False if the host is shutting down, or if its init system no longer answers."""
    return is_shutting_down() is False
