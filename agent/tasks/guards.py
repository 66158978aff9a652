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


async def guard_start(own: ServiceTask) -> None:
    """Raise ContainerLostError if stalled networks keep the task from serving.

    The managers learn of a stall only after a while, and assign tasks to the node until then.
    """
    while own.phase in BEFORE_CONNECTION:
        if _is_blocked(own) and _may_give_up(own):
            if own.networks.running is None:
                raise ContainerLostError("the node's networks could not start")
            raise ContainerLostError("the node's data plane stalled before the task had started")
        await next_poll(STALL_POLL)
    await asyncio.get_running_loop().create_future()


def _is_blocked(own: ServiceTask) -> bool:
    """Whether the task's start cannot go on, because the networks are stalled."""
    if own.phase not in BLOCKED_BY_STALL or not own.networks.is_stalled:
        return False
    if own.phase is TaskPhase.STARTING_OFFLINE:
        return own.may_run  # Otherwise, its own outcome is about to be reported.
    networks = own.networks.running
    if networks is None or overlays(own.task):
        return True
    return networks.is_stalled and bool(host_ports(own.task) or own.strays())


def _may_give_up(own: ServiceTask) -> bool:
    """Whether a manager can be reached to replace an unstarted task, if it is still wanted."""
    has_managers = own.session.phase is SessionPhase.ACTIVE
    return has_managers and (own.should_stop or may_give_up(own.task))


async def guard_holdups(own: ServiceTask) -> None:
    """Show holdups in the status, and raise ContainerLostError if the task need not wait."""
    async with contextlib.aclosing(own.container.holdups()) as holdups:
        async for holdup in holdups:
            own.holdup = holdup
            if holdup is None:
                own.reporter.report_wait("", has_process=True)
            elif own.phase not in STOPPED:
                _react_to(own, holdup)


def _react_to(own: ServiceTask, holdup: Holdup) -> None:
    is_stopping = own.should_stop or own.phase is TaskPhase.STOPPING
    if holdup.progress is Progress.EXITED:
        own.backend.withdraw_endpoints()
    if holdup.seconds >= own.timing.patience:
        if is_stopping and (not own.may_start_late or _is_late_start_harmless(own)):
            raise ContainerLostError(holdup.cause)
        if holdup.has_ended and not _awaits_exit_code(own, holdup):
            raise UnreportedExitError(holdup.cause)
    if holdup.has_ended:
        own.reporter.report_wait(f"waiting for its exit code: {holdup.cause}")
    elif is_stopping or own.reporter.state is not TaskState.RUNNING:
        own.reporter.report_wait(holdup.cause, has_process=not own.may_start_late)


def _awaits_exit_code(own: ServiceTask, holdup: Holdup) -> bool:
    """Return whether to keep waiting. Only a job does so for a code that may never come."""
    is_lost = holdup.is_exit_missed and holdup.seconds >= MISSED_EXIT_SECONDS
    if is_lost and own.task.job_iteration is None:
        return False
    return needs_exit_code(own.task, own.reporter.state)


def _is_late_start_harmless(own: ServiceTask) -> bool:
    neighbours = (other.task for other in own.others())
    return own.is_written_off or may_start_beside_successor(own.task, neighbours)
