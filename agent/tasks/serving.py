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


async def serve(own: ServiceTask) -> None:
    """Serve until the task ends, repeating the readiness checks after each restart."""
    while True:
        try:
            if own.phase not in OFFLINE:
                await own.unless_stopping(_become_healthy(own))
            return await _finish(own)
        except ContainerRestartedError:
            log.info("task.restarted", task=own.task.id)


async def _become_healthy(own: ServiceTask) -> None:
    await first_of(own.container.healthy(), own.reporter.report_failing_checks())
    own.reporter.note_health()


async def _finish(own: ServiceTask) -> None:
    """Serve until the command exits, becomes unhealthy, or is shut down by the manager."""
    problem = ""
    ended: asyncio.Future[None] = asyncio.ensure_future(own.container.wait())
    ended.add_done_callback(lambda _: own.changes.notify())
    try:
        is_over = own.changes.until(lambda: ended.done() or own.should_stop)
        await first_of(is_over, _keep_announced(own, ended))
        if not own.may_run:  # Its own outcome counts, even if it should stop by now.
            await asyncio.wait((ended,), timeout=own.timing.retry)
        is_stopping = not ended.done()
        if ended.done():
            await ended
        observed = own.container.observed
        unhealthy = observed is not None and observed.unhealthy and not observed.state.over
        if unhealthy:  # the command still runs
            ended = asyncio.get_running_loop().create_future()
        if is_stopping or unhealthy:
            own.enter(TaskPhase.STOPPING)
            with stopping.cleaning_up(own):
                await own.backend.drain(ended)
            problem = await stopping.stop(own)
    finally:
        ended.cancel()
    if problem:
        await stopping.end(own, TaskState.FAILED, problem)
    elif is_stopping:
        await stopping.end(own, TaskState.SHUTDOWN)
    elif unhealthy:
        output = observed.health_output if observed else ""
        error = unhealthy_error(own.container.observed, output)
        await stopping.end(own, TaskState.FAILED, error, TaskReason.UNHEALTHY)
    else:
        own.enter(TaskPhase.CLEANING_UP)
        own.backend.withdraw()
        own.report_container()
        with stopping.cleaning_up(own):
            await stopping.disconnect(own)


async def _keep_announced(own: ServiceTask, ended: asyncio.Future[None]) -> None:
    """Announce the task, and then changes to its labels and sockets, until cancelled."""
    if own.phase in OFFLINE:
        await _networks_working(own)
        raise ResumeAgainError
    await _announce(own, ended)
    rechecks = Backoff(own.timing.poll, own.timing.recheck)
    late_at = time.monotonic() + own.timing.portless
    is_settled = False
    while True:
        own.backend.announce_balancing()
        await own.changes.changed(None if is_settled else rechecks.failed())
        is_late = time.monotonic() > late_at
        is_settled = is_settled or await own.backend.check_sockets(is_late=is_late)


async def _announce(own: ServiceTask, ended: asyncio.Future[None]) -> None:
    """Announce a healthy task's names, make it a backend once it listens, and report it.

    If the service's other tasks show that it is unlikely to listen, it is reported at once, so
    that updates proceed. The load balancer still waits, in case it does listen.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    is_reported = False
    is_health_reported = own.phase is TaskPhase.RUNNING

    def is_well() -> bool:
        observed = own.container.observed
        is_ending = ended.done() or own.should_stop
        return not (is_ending or observed is None or observed.state.over or observed.unhealthy)

    # An engine removes the endpoints of a crashed command before it reports the crash.
    is_new = own.backend.stage() in {Stage.STARTING, None} and overlays(own.task)
    while is_new and is_well():
        listens = await own.backend.check_listening()
        if listens or own.backend.is_overdue(loop.time() - began):
            if not listens:
                await own.container.observe(patient=True)  # check that it is still running
            await own.backend.check_ipv6()
            if is_well():
                own.backend.announce_portless()
                own.backend.set_stage(Stage.SERVING)
            break
        if not is_reported and is_well() and own.backend.is_like_portless_peers():
            own.backend.announce_portless()
            own.enter(TaskPhase.RUNNING)
            own.report_running()
            is_reported = True
        is_slow = loop.time() - began >= own.timing.health_report
        if is_slow and not (is_reported or is_health_reported) and is_well():
            own.reporter.report(TaskState.STARTING)
            is_health_reported = True
        own.backend.announce_names()
        await own.changes.changed(own.timing.poll)  # the kernel does not report a listen()
    if is_well() and not is_reported:
        own.enter(TaskPhase.RUNNING)
        own.report_running()


async def _networks_working(own: ServiceTask) -> None:
    networks = await own.networks.started()
    while networks.is_stalled:
        await next_poll(STALL_POLL)
