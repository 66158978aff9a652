"""Stops a task's command, reports its end, and cleans up after it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

import structlog

from agent.lifecycle.supervision import first_of
from agent.networks import Stage
from agent.runtime.spec import State
from agent.tasks.container import ContainerLostError, ResumeAgainError, UnreportedExitError
from agent.tasks.phase import STOPPED, TaskPhase
from agent.tasks.status import unhealthy_error
from agent.tasks.task import ServiceTask
from swarm.errors import SwarmError
from swarm.model import TaskReason, TaskState
from swarm.settings.stop_grace import stop_grace_of

STOP_ATTEMPTS: Final = 2
"""Number of times that an engine is asked to stop a container before its process is signalled."""

log = structlog.get_logger(component="tasks")


async def stop(own: ServiceTask, *, has_engine: bool = True) -> str:
    """Stop the command. Every stop of a task by the daemon goes through here.

    If the engine is lost or refuses, the process is signalled directly, so that it does not
    run beside its replacement. Return what went wrong, or an empty string.
    """
    own.backend.set_stage(Stage.DRAINING)
    refusal = ""
    for _ in range(STOP_ATTEMPTS if has_engine else 0):
        try:
            await own.stop_signal.stop(own.container, _grace(own))
        except SwarmError as error:
            log.warning("task.leftover", task=own.task.id, reason=str(error))
            refusal = str(error)
        if not own.may_run:
            return refusal
    with cleaning_up(own):
        if await own.stop_signal.stop_directly(own.container, _grace(own)):
            return refusal
    return refusal or "the container was killed and disconnected, but has not exited yet"


def _grace(own: ServiceTask) -> float:
    observed = own.container.observed
    is_spec_known = own.task.spec.container is not None
    if not is_spec_known and observed is not None and observed.stop_grace is not None:
        return observed.stop_grace
    return stop_grace_of(own.task, own.timing.grace)


async def abandon(own: ServiceTask, reason: str) -> None:
    """Stop the container after an error in the agent or engine, and mark the task failed.

    The report follows the stop, because it makes the managers start a replacement.
    """
    own.enter(TaskPhase.STOPPING)
    await stop(own)
    await end(own, TaskState.FAILED, reason)


async def end(
    own: ServiceTask, state: TaskState, err: str = "", reason: TaskReason = TaskReason.NONE
) -> None:
    """Report the end of a task whose command no longer runs, and then disconnect it.

    The report comes first, because the clean-up needs the data plane, which may be stalled.
    """
    own.enter(TaskPhase.CLEANING_UP)
    own.backend.withdraw()
    own.reporter.report(state, err, reason=reason)
    with cleaning_up(own):
        await disconnect(own)


async def end_unstarted(own: ServiceTask, state: TaskState, err: str = "") -> None:
    """Report the end of a task whose command has never run, and then delete its container."""
    own.enter(TaskPhase.ENDED)
    own.backend.withdraw()
    own.reporter.report(state, err, has_container=False)
    await own.networks.started()
    with cleaning_up(own):
        await delete_container(own)


async def give_up(own: ServiceTask, lost: ContainerLostError) -> None:
    """End a task without its engine, so that it is replaced like one on a node that is down.

    No restart attempt is used up, unless its health check has failed.
    """
    reason = str(lost)
    log.warning("task.lost", task=own.task.id, reason=reason)
    has_ended = own.holdup is not None and own.holdup.has_ended
    if own.should_stop and not has_ended:
        with cleaning_up(own):
            await own.backend.drain(asyncio.get_running_loop().create_future())
    if problem := await stop(own, has_engine=False):
        reason += f"; {problem}"
    own.backend.withdraw()
    observed = own.container.observed
    if own.holdup and observed and observed.unhealthy and not own.should_stop:
        state, why = TaskState.FAILED, TaskReason.UNHEALTHY
        reason = unhealthy_error(observed, f"{observed.health_output}\n{reason}".strip())
    elif isinstance(lost, UnreportedExitError):
        state, why = TaskState.SHUTDOWN, TaskReason.EXITED_UNATTENDED
    else:
        state, why = TaskState.SHUTDOWN, TaskReason.NONE
    own.reporter.report(state, reason, reason=why, has_process=bool(problem))
    with cleaning_up(own):
        await own.backend.detach()  # its addresses go to other tasks
    if has_ended and not problem:
        own.enter(TaskPhase.AWAITING_ENGINE)


async def stop_stray(own: ServiceTask) -> None:
    """Stop the container of a task that was given up, as soon as its runtime responds."""
    own.backend.set_stage(Stage.DRAINING)
    while True:
        try:
            await _stop_found_container(own)
            break
        except ContainerLostError:
            await _stop_stray_directly(own)
    with cleaning_up(own):
        await disconnect(own)


async def stop_held_up_stray(own: ServiceTask) -> None:
    """Stop a stray's process whenever its engine is held up, until cancelled."""
    async with contextlib.aclosing(own.container.holdups()) as holdups:
        async for holdup in holdups:
            own.holdup = holdup
            own.changes.notify()
            may_run = own.phase is TaskPhase.STRAY and not own.may_start_late
            if holdup is not None and may_run:
                await _stop_stray_directly(own)


async def _stop_stray_directly(own: ServiceTask) -> None:
    if not await stop(own, has_engine=False):
        own.backend.withdraw()
        with cleaning_up(own):
            await own.backend.detach()
        own.enter(TaskPhase.AWAITING_ENGINE)


async def _stop_found_container(own: ServiceTask) -> None:
    """Inspect the container, and make sure that it neither runs nor starts."""
    try:
        observed = await own.container.observe(patient=True)
        if observed is not None and observed.state is State.CREATED:
            await delete_container(own)
        elif observed is not None and not observed.state.over:
            await stop(own)
            if own.phase is TaskPhase.AWAITING_ENGINE:  # Its process had ended before this stop.
                await _report_exit_code(own)
        elif observed is not None:
            await _report_exit_code(own)
    except SwarmError as error:
        log.warning("task.leftover", task=own.task.id, reason=str(error))
        await stop(own)


async def _report_exit_code(own: ServiceTask) -> None:
    """Add the outcome to an exit that was reported without it, unless it was a stop."""
    is_unattended = own.reporter.reason is TaskReason.EXITED_UNATTENDED
    if is_unattended and not own.stop_signal.was_sent:
        with contextlib.suppress(ContainerLostError):
            await own.container.check_exit()
            own.report_container()


async def stop_for_leave(own: ServiceTask) -> None:
    """Drain and stop the task after its run was cancelled, with or without its engine."""
    if own.phase in STOPPED:
        return
    own.stop_signal.resume()
    if own.may_run and not own.stop_signal.was_sent:
        with cleaning_up(own):
            await own.backend.drain(asyncio.get_running_loop().create_future())
    has_stopped = False
    with contextlib.suppress(ContainerLostError, ResumeAgainError):
        engine_guard = own.container.guard(lambda: True)
        has_stopped = await first_of(_stop_found_container(own), engine_guard, _held_up(own)) == 0
    problem = "" if has_stopped else await stop(own, has_engine=False)
    own.backend.withdraw()
    if own.session.task(own.task.id) is None or own.reporter.state > TaskState.RUNNING:
        return
    if has_stopped and own.container.observed and not own.may_run:
        own.stop_signal.resume()
        own.report_container()  # It may have finished before it was signalled.
    else:
        own.reporter.report(TaskState.SHUTDOWN, problem, has_process=bool(problem))


async def _held_up(own: ServiceTask) -> None:
    """Wait for the next holdup."""
    async with contextlib.aclosing(own.container.holdups()) as holdups:
        async for holdup in holdups:
            if holdup is not None:
                return


async def disconnect(own: ServiceTask) -> None:
    """Release the network resources of an exited container, but keep its log."""
    await own.networks.started()
    own.backend.withdraw()
    await own.backend.detach()
    await own.container.disconnect()


async def delete(own: ServiceTask) -> None:
    """Delete the task's container and endpoints, and stop reporting it."""
    with cleaning_up(own):
        await delete_container(own)
    own.session.forget(own.task.id)


async def delete_container(own: ServiceTask) -> None:
    await own.backend.detach()
    await own.container.remove()
    own.backend.withdraw()


@contextlib.contextmanager
def cleaning_up(own: ServiceTask) -> Iterator[None]:
    """Log and suppress cleanup errors, so that the task still reaches its next state."""
    try:
        yield
    except SwarmError as error:
        log.warning("task.leftover", task=own.task.id, reason=str(error))
