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


async def start(service_task: ServiceTask, leftover: Observed | None) -> None:
    """Start a new container, or end the task. ``leftover`` is one that has never started."""
    service_task.enter(TaskPhase.PREPARING)
    state = service_task.task.status.state
    if TaskState.STARTING <= state < TaskState.COMPLETE:
        await stopping.end_unstarted(
            service_task, TaskState.FAILED, explain_absence(service_task.task.status, leftover)
        )
        return
    if service_task.networks.running is None:
        await service_task.unless_stopping(service_task.networks.started())
    if leftover is not None:  # An earlier agent may have left it half set up.
        await stopping.delete_container(service_task)
    if state >= TaskState.COMPLETE:
        service_task.enter(TaskPhase.ENDED)
        return
    if not service_task.should_stop and not await _prepare(service_task):
        return
    await service_task.changes.until(
        lambda: service_task.task.desired_state >= TaskState.RUNNING or service_task.is_written_off
    )
    try:
        await service_task.unless_stopping(_await_turn(service_task))
        await _launch(service_task)
    finally:
        service_task.starts.release(service_task.task.id)


async def _prepare(service_task: ServiceTask) -> bool:
    """Pull the image and create the container, or reject the task and return False."""
    service_task.reporter.report(TaskState.ACCEPTED)
    try:
        service_task.reporter.report(TaskState.PREPARING)
        if not await service_task.unless_stopping(service_task.container.fetch()):
            return True
        if await first_of(service_task.container.create(), _guard_creation(service_task)) == 1:
            return True
    except SwarmError as error:
        await _reject(service_task, error)
        return False
    observed = service_task.container.observed
    service_task.reporter.warnings = list(observed.warnings) if observed else []
    for warning in service_task.reporter.warnings:
        log.warning("task.engine_warning", task=service_task.task.id, text=warning)
    service_task.reporter.report(TaskState.READY)
    return True


async def _guard_creation(service_task: ServiceTask) -> None:
    """Report a slow creation, and return once it delays a stop.

    If the engine creates the container after all, it is deleted with its task or as a stray.
    """
    await asyncio.sleep(service_task.timing.patience)
    service_task.reporter.report_wait(
        f"the engine has not created container {service_task.name} yet,"
        " probably because of a slow volume or disk"
    )
    await service_task.changes.until(lambda: service_task.should_stop)


async def _await_turn(service_task: ServiceTask) -> None:
    """Take a place in the start limit, without holding it while waiting for strays."""
    while True:
        await _strays_stopped(service_task)
        await service_task.starts.acquire(service_task.task.id)
        if not service_task.strays():
            return
        service_task.starts.release(service_task.task.id)


async def _strays_stopped(service_task: ServiceTask) -> None:
    """Wait for the service's strays, which would use the same volumes and host ports."""
    while strays := service_task.strays():
        service_task.reporter.report_wait(await strays[0].make_way(service_task.task))


async def _launch(service_task: ServiceTask) -> None:
    """Connect and start the prepared container, or end the task."""
    if service_task.should_stop:
        await stopping.end_unstarted(service_task, TaskState.SHUTDOWN)
        return
    try:
        await service_task.networks.require().clients.add_task(service_task.task)
        await service_task.container.connect()
    except SwarmError as error:
        await _reject(service_task, error)
        return
    service_task.reporter.report(TaskState.STARTING)
    try:
        await service_task.container.start()
    except CommandError as error:
        await stopping.end(service_task, TaskState.FAILED, str(error))
        return
    service_task.reporter.note_start()
    service_task.enter(TaskPhase.STARTING)


async def _reject(service_task: ServiceTask, error: SwarmError) -> None:
    log.warning("task.rejected", task=service_task.task.id, reason=str(error))
    await stopping.end_unstarted(service_task, TaskState.REJECTED, str(error))
