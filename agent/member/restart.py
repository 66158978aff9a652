"""Announces a planned stop of the daemon, so that the managers wait for it to return."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import structlog

from agent.keeper import lease
from agent.keeper.keeper import SocketKeeper
from agent.keeper.protocol import LEASE, Held
from agent.session.events import SessionPhase
from agent.session.service import Session
from agent.tasks.container import Observed
from swarm.contract import RESTART_NOTICE
from swarm.model import NodeLease, TaskState
from swarm.presence import Presence, presence_of
from swarm.specs import container_of
from swarm.timing import ANNOUNCE_TIMEOUT, STOP_LEASE

SYSTEMD: Final = Path("/run/systemd/system")
"""A directory that exists if the host was booted with systemd."""

_STAYING_UP: Final = frozenset({"initializing", "starting", "running", "degraded", "maintenance"})

log = structlog.get_logger(component="member")


async def announce_restart(
    session: Session,
    seconds: float = STOP_LEASE,
    now: Callable[[], float] = lease.now,
    *,
    stays_up: Callable[[], bool] | None = None,
) -> tuple[float, NodeLease] | None:
    """Ask the managers for a lease, if this node has tasks that will outlive the daemon.

    Return its end by the clock ``now``, and the lease. It counts from the request, so it ends here
    before it does for the managers.
    """
    if session.phase is SessionPhase.ACTIVE:
        await session.changes.until(lambda: session.has_all_tasks, ANNOUNCE_TIMEOUT)
    has_tasks = any(
        task.spec.attachment is None and task.status.state <= TaskState.RUNNING
        for task in session.tasks()
    )
    if not has_tasks or not await asyncio.to_thread(stays_up or host_stays_up):
        return None

    def is_stored() -> bool:
        return presence_of(session.node) is Presence.STOPPED

    asked_at = now()
    if session.phase in {SessionPhase.ACTIVE, SessionPhase.REGISTERING}:
        session.request_lease(RESTART_NOTICE, seconds)
        with session.urgently():
            await session.changes.until(is_stored, ANNOUNCE_TIMEOUT)
    if session.node is None or not is_stored():
        log.warning("restart.unannounced", reason="no manager answered")
        return None
    granted = session.node.status.lease or NodeLease()  # Compatibility with 0.6: it grants none.
    duration = (granted.duration or 0) / 1e9
    log.info("restart.announced", lease=duration, tasks_to_stop=len(granted.stopping))
    return asked_at + duration, granted


def stop_orders(
    granted: NodeLease, session: Session, containers: Mapping[str, Observed], engine_root: Path
) -> list[lease.StopOrder]:
    """Return how to stop a lease's tasks, given the containers that were observed, by task ID."""
    orders = []
    for task in session.tasks():
        observed = containers.get(task.id)
        container = observed or task.status.container
        if task.id in granted.stopping and container is not None and container.container_id:
            root = Path("/") if task.spec.container is None else engine_root
            directory = str(root / f"proc/{container.pid}")
            signal = (observed and observed.stop_signal) or container_of(task.spec).stop_signal
            grace = str(granted.stopping[task.id] / 1e9)
            orders.append(
                lease.StopOrder(task.id, container.container_id, directory, signal, grace)
            )
    return orders


def hold_lease(keeper: SocketKeeper, run_dir: Path, settings: Sequence[Sequence[str]]) -> None:
    """Give this daemon's keeper process a lease, or none if empty, and cancel the earlier one."""
    earlier = keeper.take(LEASE)
    entries = []
    if settings:
        marker = run_dir / f"lease-{lease.now()}"
        try:
            marker.touch()
        except OSError as error:
            log.warning("keeper.unavailable", reason=str(error))
        placeholder = socket.socket(socket.AF_UNIX)  # every entry has a socket
        entries.append(Held(LEASE, LEASE, str(marker), settings, (placeholder,)))
    keeper.hold(LEASE, entries)
    for held in earlier:
        held.close()
    for path in run_dir.glob("lease-*"):
        if not entries or str(path) != entries[0].path:
            path.unlink(missing_ok=True)


async def take_over_lease(keeper: SocketKeeper, run_dir: Path, session: Session) -> None:
    """Cancel the last daemon's lease, unless this one exits before it has reached the managers."""
    for held in keeper.take(LEASE):
        hold_lease(keeper, run_dir, held.settings)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(session.active(), lease.seconds_left(held))
    hold_lease(keeper, run_dir, ())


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
