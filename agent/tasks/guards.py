"""Gives a task up if stalled networks keep it from starting, or if its engine is silent."""

from __future__ import annotations

import asyncio
import contextlib

from agent.ports.directory import host_ports
from agent.session.events import SessionPhase
from agent.tasks.container import ContainerLostError
from agent.tasks.endpoints import overlays
from agent.tasks.neighbours import may_start_beside_successor
from agent.tasks.phase import BEFORE_CONNECTION, BLOCKED_BY_STALL, STOPPED, TaskPhase
from agent.tasks.silence import Action, Decision, Holdup, Outage, Progress, Standing, decide
from agent.tasks.status import may_give_up
from agent.tasks.task import ServiceTask
from agent.tasks.timing import STALL_POLL
from agent.watched import next_poll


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


async def guard_silence(service_task: ServiceTask, *, is_leaving: bool = False) -> None:
    """Act on :func:`~agent.tasks.silence.decide` whenever the engine is silent, until cancelled.

    A node that ``is_leaving`` waits for no holdup.

    Raises:
        ContainerLostError: the task is to be given up.
    """
    is_shown = False
    silences = service_task.container.silences(lambda: service_task.task.is_monitored)
    async with contextlib.aclosing(silences):
        async for silence in silences:
            last = service_task.holdup
            service_task.holdup = silence if isinstance(silence, Holdup) else None
            if silence is None:
                # The report of an exit stands until its outcome, or until a restart.
                if is_shown and not (last and last.progress is Progress.EXITED):
                    service_task.reporter.report_wait("", has_process=True)
                is_shown = False
            elif isinstance(silence, Outage) or service_task.phase not in STOPPED:
                decision = decide(standing_of(service_task, is_leaving=is_leaving), silence)
                # A plain wait leaves the status alone, which may show another cause.
                if is_shown or decision != Decision(Action.WAIT):
                    _act(service_task, decision)
                is_shown = bool(decision.text)


def _act(service_task: ServiceTask, decision: Decision) -> None:
    if decision.action is Action.GIVE_UP:
        raise ContainerLostError(decision.text, decision.reason)
    service_task.backend.withdraw_endpoints(decision.endpoints)
    service_task.reporter.report_wait(
        decision.text,
        reason=decision.reason,
        has_process=decision.action is Action.WAIT and not service_task.may_start_late,
    )


def standing_of(service_task: ServiceTask, *, is_leaving: bool = False) -> Standing:
    """Return the facts about a task that :func:`~agent.tasks.silence.decide` needs."""
    observed = service_task.container.observed
    neighbours = (other.task for other in service_task.others())
    is_stray = service_task.phase in {TaskPhase.STRAY, TaskPhase.AWAITING_ENGINE}
    is_replaceable = is_leaving or service_task.is_written_off
    return Standing(
        task=service_task.task,
        state=service_task.reporter.state,
        is_unwanted=is_leaving or service_task.should_stop,
        is_stopping=service_task.phase is TaskPhase.STOPPING,
        is_unhealthy=observed is not None and observed.unhealthy,
        is_stray=is_stray and not is_leaving,  # A node that leaves waits for no start either.
        is_late_start_harmless=service_task.may_start_late
        and (is_replaceable or may_start_beside_successor(service_task.task, neighbours)),
        has_managers=service_task.session.phase is SessionPhase.ACTIVE,
        patience=0 if is_leaving else service_task.timing.patience,
    )
