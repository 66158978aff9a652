"""Announces a planned stop of the daemon, so that the managers wait for it to return."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import structlog

from agent.config import Options
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import TASKS
from agent.keeper.task_watch import watch_entry
from agent.session.events import SessionPhase
from agent.session.service import Session
from swarm.contract import RESTART_NOTICE
from swarm.model import TaskState

ANNOUNCE_TIMEOUT: Final = 3.0
"""How long a stopping daemon waits for systemd, and then for the managers, in seconds."""

SYSTEMD: Final = Path("/run/systemd/system")
"""A directory that exists if the host was booted with systemd."""

_STAYING_UP: Final = frozenset({"initializing", "starting", "running", "degraded", "maintenance"})

log = structlog.get_logger(component="member")


async def announce_restart(session: Session) -> None:
    """Ask the managers for a grace period, if this node has tasks that will outlive the daemon."""
    has_tasks = any(
        task.spec.attachment is None and task.desired_state <= TaskState.RUNNING
        for task in session.tasks()
    )
    if not has_tasks or not await asyncio.to_thread(host_stays_up):
        return

    def is_stored() -> bool:
        return session.node is not None and session.node.status.message == RESTART_NOTICE

    if session.phase in {SessionPhase.ACTIVE, SessionPhase.REGISTERING}:
        session.report_final_problem(RESTART_NOTICE)
        with session.urgently():
            await session.changes.until(is_stored, ANNOUNCE_TIMEOUT)
    if is_stored():
        log.info("restart.announced")
    else:
        log.warning("restart.unannounced", reason="no manager answered")


def request_task_watch(
    keeper: SocketKeeper, settings: Options, directories: Iterable[Path]
) -> None:
    """Have the keeper process end the grace period when one of the tasks' processes ends."""
    arguments = (str(settings.state_dir), str(settings.run_dir))
    command = (sys.executable, "-P", "-m", "agent.end_grace", *arguments)
    keeper.hold(TASKS, [watch_entry(settings.run_dir, command, directories)])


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
