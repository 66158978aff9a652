"""Prepares and starts a task's new container."""

from __future__ import annotations

import asyncio

import structlog

from agent.lifecycle.supervision import first_of
from agent.runtime.spec import CommandError
from agent.tasks import stopping
from agent.tasks.container import Observed
from agent.tasks.phase import TaskPhase
from agent.tasks.status import explain_absence
from agent.tasks.task import ServiceTask
from swarm.errors import SwarmError
from swarm.model import TaskState

log = structlog.get_logger(component="tasks")


async def start(own: ServiceTask, leftover: Observed | None) -> None:
    """Start a new container, or end the task. ``leftover`` is one that has never started."""
    own.enter(TaskPhase.PREPARING)
    state = own.task.status.state
    if TaskState.STARTING <= state < TaskState.COMPLETE:
        await stopping.end_unstarted(
            own, TaskState.FAILED, explain_absence(own.task.status, leftover)
        )
        return
    if own.networks.running is None:
        await own.unless_stopping(own.networks.started())
    if leftover is not None:
        await stopping.delete_container(own)  # an earlier agent may have left it half set up
    if state >= TaskState.COMPLETE:
        own.enter(TaskPhase.ENDED)
        return
    if not own.should_stop and not await _prepare(own):
        return
    await own.changes.until(
        lambda: own.task.desired_state >= TaskState.RUNNING or own.is_written_off
    )
    try:
        await own.unless_stopping(_await_turn(own))
        await _launch(own)
    finally:
        own.starts.release(own.task.id)


async def _prepare(own: ServiceTask) -> bool:
    """Pull the image and create the container, or reject the task and return False."""
    own.reporter.report(TaskState.ACCEPTED)
    try:
        own.reporter.report(TaskState.PREPARING)
        if not await own.unless_stopping(own.container.fetch()):
            return True
        if await first_of(own.container.create(), _guard_creation(own)) == 1:
            return True
    except SwarmError as error:
        await _reject(own, error)
        return False
    observed = own.container.observed
    own.reporter.warnings = list(observed.warnings) if observed else []
    for warning in own.reporter.warnings:
        log.warning("task.engine_warning", task=own.task.id, text=warning)
    own.reporter.report(TaskState.READY)
    return True


async def _guard_creation(own: ServiceTask) -> None:
    """Report a slow creation, and return once it delays a stop.

    If the engine creates the container after all, it is deleted with its task or as a stray.
    """
    await asyncio.sleep(own.timing.patience)
    own.reporter.report_wait(
        f"the engine has not created container {own.name} yet,"
        " probably because of a slow volume or disk"
    )
    await own.changes.until(lambda: own.should_stop)


async def _await_turn(own: ServiceTask) -> None:
    """Take a place in the start limit, without holding it while waiting for strays."""
    while True:
        await _strays_stopped(own)
        await own.starts.acquire(own.task.id)
        if not own.strays():
            return
        own.starts.release(own.task.id)


async def _strays_stopped(own: ServiceTask) -> None:
    """Wait for the service's strays, which would use the same volumes and host ports."""
    while strays := own.strays():
        own.reporter.report_wait(await strays[0].make_way(own.task))


async def _launch(own: ServiceTask) -> None:
    """Connect and start the prepared container, or end the task."""
    if own.should_stop:
        await stopping.end_unstarted(own, TaskState.SHUTDOWN)
        return
    try:
        await own.networks.require().clients.add_task(own.task)
        await own.container.connect()
    except SwarmError as error:
        await _reject(own, error)
        return
    own.reporter.report(TaskState.STARTING)
    try:
        await own.container.start()
    except CommandError as error:
        await stopping.end(own, TaskState.FAILED, str(error))
        return
    own.reporter.note_start()
    own.enter(TaskPhase.STARTING)


async def _reject(own: ServiceTask, error: SwarmError) -> None:
    log.warning("task.rejected", task=own.task.id, reason=str(error))
    await stopping.end_unstarted(own, TaskState.REJECTED, str(error))
