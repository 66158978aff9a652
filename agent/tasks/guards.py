"""Gives a task up if stalled networks or a busy engine keep it from starting or stopping."""

from __future__ import annotations

import asyncio
import contextlib

from agent.ports.directory import host_ports
from agent.session.events import SessionPhase
from agent.tasks.container import ContainerLostError, Holdup, Progress, UnreportedExitError
from agent.tasks.endpoints import overlays
from agent.tasks.neighbours import may_start_beside_successor
from agent.tasks.phase import BEFORE_CONNECTION, BLOCKED_BY_STALL, STOPPED, TaskPhase
from agent.tasks.status import may_give_up, needs_exit_code
from agent.tasks.task import ServiceTask
from agent.tasks.timing import MISSED_EXIT_SECONDS, STALL_POLL
from agent.watched import next_poll
from swarm.model import TaskState


async def guard_start(service_task: ServiceTask) -> None:
    """Raise ContainerLostError if stalled networks keep the task from serving.

    The managers learn of a stall only after a while, and assign tasks to the node until then.
    """
    while service_task.phase in BEFORE_CONNECTION:
        if _is_blocked(service_task) and _may_give_up(service_task):
            if service_task.networks.running is None:
                raise ContainerLostError("the node's networks could not start")
            raise ContainerLostError("the node's data plane stalled before the task had started")
        await next_poll(STALL_POLL)
    await asyncio.get_running_loop().create_future()


def _is_blocked(service_task: ServiceTask) -> bool:
    """Whether the task's start cannot go on, because the networks are stalled."""
    if service_task.phase not in BLOCKED_BY_STALL or not service_task.networks.is_stalled:
        return False
    if service_task.phase is TaskPhase.STARTING_OFFLINE:
        return service_task.may_run  # Otherwise, its own outcome is about to be reported.
    networks = service_task.networks.running
    if networks is None or overlays(service_task.task):
        return True
    return networks.is_stalled and bool(host_ports(service_task.task) or service_task.strays())


def _may_give_up(service_task: ServiceTask) -> bool:
    """Whether a manager can be reached to replace an unstarted task, if it is still wanted."""
    has_managers = service_task.session.phase is SessionPhase.ACTIVE
    return has_managers and (service_task.should_stop or may_give_up(service_task.task))


async def guard_holdups(service_task: ServiceTask) -> None:
    """Show holdups in the status, and raise ContainerLostError if the task need not wait."""
    async with contextlib.aclosing(service_task.container.holdups()) as holdups:
        async for holdup in holdups:
            service_task.holdup = holdup
            if holdup is None:
                service_task.reporter.report_wait("", has_process=True)
            elif service_task.phase not in STOPPED:
                _react_to(service_task, holdup)


def _react_to(service_task: ServiceTask, holdup: Holdup) -> None:
    is_stopping = service_task.should_stop or service_task.phase is TaskPhase.STOPPING
    if holdup.progress is Progress.EXITED:
        service_task.backend.withdraw_endpoints()
    if holdup.seconds >= service_task.timing.patience:
        if is_stopping and (
            not service_task.may_start_late or _is_late_start_harmless(service_task)
        ):
            raise ContainerLostError(holdup.cause)
        if holdup.has_ended and not _awaits_exit_code(service_task, holdup):
            raise UnreportedExitError(holdup.cause)
    if holdup.has_ended:
        service_task.reporter.report_wait(f"waiting for its exit code: {holdup.cause}")
    elif is_stopping or service_task.reporter.state is not TaskState.RUNNING:
        service_task.reporter.report_wait(holdup.cause, has_process=not service_task.may_start_late)


def _awaits_exit_code(service_task: ServiceTask, holdup: Holdup) -> bool:
    """Return whether to keep waiting. Only a job does so for a code that may never come."""
    is_lost = holdup.is_exit_missed and holdup.seconds >= MISSED_EXIT_SECONDS
    if is_lost and service_task.task.job_iteration is None:
        return False
    return needs_exit_code(service_task.task, service_task.reporter.state)


def _is_late_start_harmless(service_task: ServiceTask) -> bool:
    neighbours = (other.task for other in service_task.others())
    return service_task.is_written_off or may_start_beside_successor(service_task.task, neighbours)
