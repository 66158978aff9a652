"""Announces a planned stop of the daemon, so that the managers wait for it to return."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from agent.session.events import SessionPhase
from agent.session.service import Session
from swarm.contract import RESTART_NOTICE
from swarm.model import TaskState
from swarm.presence import Presence, presence_of
from swarm.timing import ANNOUNCE_TIMEOUT

SYSTEMD: Final = Path("/run/systemd/system")
"""A directory that exists if the host was booted with systemd."""

_STAYING_UP: Final = frozenset({"initializing", "starting", "running", "degraded", "maintenance"})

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
    try:
        if SYSTEMD.is_dir():
            return _output_of("systemctl", "is-system-running") in _STAYING_UP
        return not _output_of("runlevel").endswith((" 0", " 6"))
    except FileNotFoundError:
        return True  # there is no init system to ask
    except (OSError, subprocess.TimeoutExpired):
        return False


def _output_of(*command: str) -> str:
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=ANNOUNCE_TIMEOUT, check=False
    )
    return result.stdout.strip()
