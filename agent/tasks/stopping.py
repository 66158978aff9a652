"""Stops a task's command, reports its end, and cleans up after it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import structlog

from agent.lifecycle.supervision import first_of
from agent.networks import Stage
from agent.runtime.spec import State
from agent.tasks.container import ContainerLostError, ResumeAgainError, SlowStopError
from agent.tasks.guards import guard_silence, standing_of
from agent.tasks.phase import STOPPED, TaskPhase
from agent.tasks.silence import Action, Holdup, decide
from agent.tasks.status import unhealthy_error
from agent.tasks.task import ServiceTask
from swarm.errors import SwarmError
from swarm.model import TaskReason, TaskState
from swarm.settings.stop_grace import stop_grace_of

STOP_ATTEMPTS: Final = 2
"""Number of times that an engine is asked to stop a container before its process is signalled."""

log = structlog.get_logger(component="tasks")


async def stop(service_task: ServiceTask, *, has_engine: bool = True) -> str:
    """Stop the command. Every stop of a task by the daemon goes through here.

    If the engine is lost or refuses, the process is signalled directly, so that it does not
    run beside its replacement. Return what went wrong, or an empty string.
    """
    service_task.backend.set_stage(Stage.DRAINING)
    refusal = ""
    for _ in range(STOP_ATTEMPTS if has_engine else 0):
        try:
            await _stop_with_engine(service_task)
        except SwarmError as error:
            log.warning("task.leftover", task=service_task.task.id, reason=str(error))
            refusal = str(error)
        if not service_task.may_run:
            return refusal
    with cleaning_up(service_task):
        if await service_task.stop_signal.stop_directly(
            service_task.container, _grace(service_task)
        ):
            return refusal
    return refusal or "the container was killed and disconnected, but has not exited yet"


async def _stop_with_engine(service_task: ServiceTask) -> None:
    """Ask the engine for the stop until it completes. Raise ContainerLostError to give that up."""
    while True:
        try:
            return await service_task.stop_signal.stop(service_task.container, _grace(service_task))
        except SlowStopError as slow:
            decision = decide(replace(standing_of(service_task), is_stopping=True), slow.holdup)
            if decision.action is Action.GIVE_UP:
                raise ContainerLostError(decision.text, decision.reason) from slow


def _grace(service_task: ServiceTask) -> float:
    observed = service_task.container.observed
    is_spec_known = service_task.task.spec.container is not None
    if not is_spec_known and observed is not None and observed.stop_grace is not None:
        return observed.stop_grace
    return stop_grace_of(service_task.task, service_task.timing.grace)


async def abandon(service_task: ServiceTask, reason: str) -> None:
    """Stop the container after an error in the agent or engine, and mark the task failed.

    The report follows the stop, because it makes the managers start a replacement.
    """
    service_task.enter(TaskPhase.STOPPING)
    await stop(service_task)
    await end(service_task, TaskState.FAILED, reason)


async def end(
    service_task: ServiceTask, state: TaskState, err: str = "", reason: TaskReason = TaskReason.NONE
) -> None:
    """Report the end of a task whose command no longer runs, and then disconnect it.

    The report comes first, because the clean-up needs the data plane, which may be stalled.
    """
    service_task.enter(TaskPhase.CLEANING_UP)
    service_task.backend.withdraw()
    service_task.reporter.report(state, err, reason=reason)
    with cleaning_up(service_task):
        await disconnect(service_task)


async def end_unstarted(service_task: ServiceTask, state: TaskState, err: str = "") -> None:
    """Report the end of a task whose command has never run, and then delete its container."""
    service_task.enter(TaskPhase.ENDED)
    service_task.backend.withdraw()
    service_task.reporter.report(state, err, has_container=False)
    await service_task.networks.started()
    with cleaning_up(service_task):
        await delete_container(service_task)


async def give_up(service_task: ServiceTask, lost: ContainerLostError) -> None:
    """End a task without its engine, so that it is replaced like one on a node that is down.

    No restart attempt is used up, unless the error's reason says so.
    """
    reason = str(lost)
    log.warning("task.lost", task=service_task.task.id, reason=reason)
    has_ended = service_task.holdup is not None and service_task.holdup.has_ended
    if service_task.should_stop and not has_ended:
        with cleaning_up(service_task):
            await service_task.backend.drain(asyncio.get_running_loop().create_future())
    if problem := await stop(service_task, has_engine=False):
        reason += f"; {problem}"
    service_task.backend.withdraw()
    observed = service_task.container.observed
    why = lost.reason
    if why is TaskReason.UNHEALTHY and observed is not None:
        reason = unhealthy_error(observed, f"{observed.health_output}\n{reason}".strip())
    has_failed = why in {TaskReason.UNHEALTHY, TaskReason.RUN_FAILED}
    state = TaskState.FAILED if has_failed else TaskState.SHUTDOWN
    service_task.reporter.report(state, reason, reason=why, has_process=bool(problem))
    with cleaning_up(service_task):
        await service_task.backend.detach()  # its addresses go to other tasks
    if has_ended and not problem:
        service_task.enter(TaskPhase.AWAITING_ENGINE)


async def stop_stray(service_task: ServiceTask) -> None:
    """Stop the container of a task that was given up, as soon as its runtime responds."""
    service_task.backend.set_stage(Stage.DRAINING)
    while True:
        try:
            await _stop_found_container(service_task)
            break
        except ContainerLostError:
            await _stop_stray_directly(service_task)
    with cleaning_up(service_task):
        await disconnect(service_task)


async def stop_held_up_stray(service_task: ServiceTask) -> None:
    """Stop a stray's process whenever its engine is held up, until cancelled."""
    async with contextlib.aclosing(service_task.container.silences(holdups_only=True)) as holdups:
        async for holdup in holdups:
            service_task.holdup = holdup if isinstance(holdup, Holdup) else None
            service_task.changes.notify()
            if holdup is None or service_task.phase in STOPPED:
                continue
            if decide(standing_of(service_task), holdup).action is Action.GIVE_UP:
                await _stop_stray_directly(service_task)


async def _stop_stray_directly(service_task: ServiceTask) -> None:
    if not await stop(service_task, has_engine=False):
        service_task.backend.withdraw()
        with cleaning_up(service_task):
            await service_task.backend.detach()
        service_task.enter(TaskPhase.AWAITING_ENGINE)


async def _stop_found_container(service_task: ServiceTask) -> None:
    """Inspect the container, and make sure that it neither runs nor starts."""
    try:
        observed = await service_task.container.observe(patient=True)
        if observed is not None and observed.state is State.CREATED:
            await delete_container(service_task)
        elif observed is not None and not observed.state.over:
            await stop(service_task)
            if service_task.phase is TaskPhase.AWAITING_ENGINE:  # It had ended before this stop.
                await _report_exit_code(service_task)
        elif observed is not None:
            await _report_exit_code(service_task)
    except SwarmError as error:
        log.warning("task.leftover", task=service_task.task.id, reason=str(error))
        await stop(service_task)


async def _report_exit_code(service_task: ServiceTask) -> None:
    """Add the outcome to an exit that was reported without it, unless it was a stop."""
    is_unattended = service_task.reporter.reason is TaskReason.EXITED_UNATTENDED
    if is_unattended and not service_task.stop_signal.was_sent:
        with contextlib.suppress(ContainerLostError):
            await service_task.container.check_exit()
            service_task.report_container()


async def stop_for_leave(service_task: ServiceTask) -> None:
    """Drain and stop the task after its run was cancelled, with or without its engine."""
    if service_task.phase in STOPPED:
        return
    service_task.stop_signal.resume()
    if service_task.may_run and not service_task.stop_signal.was_sent:
        with cleaning_up(service_task):
            await service_task.backend.drain(asyncio.get_running_loop().create_future())
    has_stopped = False
    with contextlib.suppress(ContainerLostError, ResumeAgainError):
        await first_of(
            _stop_found_container(service_task),
            service_task.container.attend(),
            guard_silence(service_task, is_leaving=True),
        )
        has_stopped = True
    problem = "" if has_stopped else await stop(service_task, has_engine=False)
    service_task.backend.withdraw()
    if (
        service_task.session.task(service_task.task.id) is None
        or service_task.reporter.state > TaskState.RUNNING
    ):
        return
    if has_stopped and service_task.container.observed and not service_task.may_run:
        service_task.stop_signal.resume()
        service_task.report_container()  # It may have finished before it was signalled.
    else:
        service_task.reporter.report(TaskState.SHUTDOWN, problem, has_process=bool(problem))


async def disconnect(service_task: ServiceTask) -> None:
    """Release the network resources of an exited container, but keep its log."""
    await service_task.networks.started()
    service_task.backend.withdraw()
    await service_task.backend.detach()
    await service_task.container.disconnect()


async def delete(service_task: ServiceTask) -> None:
    """Delete the task's container and endpoints, and stop reporting it."""
    with cleaning_up(service_task):
        await delete_container(service_task)
    service_task.session.forget(service_task.task.id)


async def delete_container(service_task: ServiceTask) -> None:
    await service_task.backend.detach()
    await service_task.container.remove()
    service_task.backend.withdraw()


@contextlib.contextmanager
def cleaning_up(service_task: ServiceTask) -> Iterator[None]:
    """Log and suppress cleanup errors, so that the task still reaches its next state."""
    try:
        yield
    except SwarmError as error:
        log.warning("task.leftover", task=service_task.task.id, reason=str(error))
