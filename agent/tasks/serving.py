"""Announces a started task, and follows it until it ends."""

from __future__ import annotations

import asyncio
import time

import structlog

from agent.lifecycle.supervision import first_of
from agent.networks import Stage
from agent.tasks import stopping
from agent.tasks.container import ContainerRestartedError, ResumeAgainError
from agent.tasks.endpoints import overlays
from agent.tasks.phase import OFFLINE, TaskPhase
from agent.tasks.status import unhealthy_error
from agent.tasks.task import ServiceTask
from agent.tasks.timing import STALL_POLL
from agent.watched import next_poll
from swarm.model import TaskReason, TaskState
from swarm.util.backoff import Backoff

log = structlog.get_logger(component="tasks")


async def serve(service_task: ServiceTask) -> None:
    """Serve until the task ends, repeating the readiness checks after each restart."""
    while True:
        try:
            if service_task.phase not in OFFLINE:
                await service_task.unless_stopping(_become_healthy(service_task))
            return await _finish(service_task)
        except ContainerRestartedError:
            log.info("task.restarted", task=service_task.task.id)
            service_task.reporter.report_wait("", has_process=True)  # That was about the last run.


async def _become_healthy(service_task: ServiceTask) -> None:
    await first_of(
        service_task.container.healthy(),
        service_task.reporter.report_failing_checks(),
        _follow_fallback(service_task),
    )
    service_task.reporter.note_health()


async def _follow_fallback(service_task: ServiceTask) -> None:
    """Announce whether the starting task is a fallback, as its labels change, until cancelled."""
    while True:
        service_task.backend.announce_fallback()
        await service_task.changes.changed(None)


async def _finish(service_task: ServiceTask) -> None:
    """Serve until the command exits, becomes unhealthy, or is shut down by the manager."""
    problem = ""
    ended: asyncio.Future[None] = asyncio.ensure_future(service_task.container.wait())
    ended.add_done_callback(lambda _: service_task.changes.notify())
    try:
        is_over = service_task.changes.until(lambda: ended.done() or service_task.should_stop)
        await first_of(is_over, _keep_announced(service_task, ended))
        if not service_task.may_run:  # Its own outcome counts, even if it should stop by now.
            await asyncio.wait((ended,), timeout=service_task.timing.retry)
        is_stopping = not ended.done()
        if ended.done():
            await ended
        observed = service_task.container.observed
        unhealthy = observed is not None and observed.unhealthy and not observed.state.over
        if unhealthy:  # the command still runs
            ended = asyncio.get_running_loop().create_future()
        if is_stopping or unhealthy:
            service_task.enter(TaskPhase.STOPPING)
            with stopping.cleaning_up(service_task):
                await service_task.backend.drain(ended)
            problem = await stopping.stop(service_task)
    finally:
        ended.cancel()
    if problem:
        await stopping.end(service_task, TaskState.FAILED, problem)
    elif is_stopping:
        await stopping.end(service_task, TaskState.SHUTDOWN)
    elif unhealthy:
        output = observed.health_output if observed else ""
        error = unhealthy_error(service_task.container.observed, output)
        await stopping.end(service_task, TaskState.FAILED, error, TaskReason.UNHEALTHY)
    else:
        service_task.enter(TaskPhase.CLEANING_UP)
        service_task.backend.withdraw()
        service_task.report_container()
        with stopping.cleaning_up(service_task):
            await stopping.disconnect(service_task)


async def _keep_announced(service_task: ServiceTask, ended: asyncio.Future[None]) -> None:
    """Announce the task, and then changes to its labels and sockets, until cancelled."""
    if service_task.phase in OFFLINE:
        await _networks_working(service_task)
        raise ResumeAgainError
    await _announce(service_task, ended)
    rechecks = Backoff(service_task.timing.poll, service_task.timing.recheck)
    late_at = time.monotonic() + service_task.timing.portless
    is_settled = False
    while True:
        service_task.backend.announce_balancing()
        await service_task.changes.changed(None if is_settled else rechecks.failed())
        is_late = time.monotonic() > late_at
        is_settled = is_settled or await service_task.backend.check_sockets(is_late=is_late)


async def _announce(service_task: ServiceTask, ended: asyncio.Future[None]) -> None:
    """Announce a healthy task's names, make it a backend once it listens, and report it.

    If the service's other tasks show that it is unlikely to listen, it is reported at once, so
    that updates proceed. The load balancer still waits, in case it does listen.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    is_reported = False
    is_health_reported = service_task.phase is TaskPhase.RUNNING

    def is_well() -> bool:
        observed = service_task.container.observed
        is_ending = ended.done() or service_task.should_stop
        return not (is_ending or observed is None or observed.state.over or observed.unhealthy)

    # An engine removes the endpoints of a crashed command before it reports the crash.
    is_new = service_task.backend.stage() in {Stage.STARTING, None} and overlays(service_task.task)
    while is_new and is_well():
        listens = await service_task.backend.check_listening()
        if listens or service_task.backend.is_overdue(loop.time() - began):
            if not listens:
                await service_task.container.observe(patient=True)  # check that it is still running
            await service_task.backend.check_ipv6()
            if is_well():
                service_task.backend.announce_portless()
                service_task.backend.set_stage(Stage.SERVING)
            break
        if not is_reported and is_well() and service_task.backend.is_like_portless_peers():
            service_task.backend.announce_portless()
            service_task.enter(TaskPhase.RUNNING)
            service_task.report_running()
            is_reported = True
        is_slow = loop.time() - began >= service_task.timing.health_report
        if is_slow and not (is_reported or is_health_reported) and is_well():
            service_task.reporter.report(TaskState.STARTING)
            is_health_reported = True
        service_task.backend.announce_names()
        # The kernel does not report a listen().
        await service_task.changes.changed(service_task.timing.poll)
    if is_well() and not is_reported:
        service_task.enter(TaskPhase.RUNNING)
        service_task.report_running()


async def _networks_working(service_task: ServiceTask) -> None:
    networks = await service_task.networks.started()
    while networks.is_stalled:
        await next_poll(STALL_POLL)
