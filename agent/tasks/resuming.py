"""Finds and takes over the container that an earlier agent has started for a task."""

from __future__ import annotations

import asyncio
import contextlib

from agent.lifecycle.supervision import first_of
from agent.networks import Stage
from agent.runtime.spec import State
from agent.tasks.container import Observed
from agent.tasks.phase import TaskPhase
from agent.tasks.task import ServiceTask
from agent.tasks.timing import STALL_POLL
from agent.watched import next_poll
from swarm.errors import UnavailableError
from swarm.model import TaskState


async def find_container(own: ServiceTask) -> Observed | None:
    """Return the state of a container that an earlier agent created for this task, if any.

    If the task has already started, wait for an unavailable engine.
    """
    with contextlib.suppress(UnavailableError):
        return await own.container.observe(patient=own.task.status.state >= TaskState.STARTING)
    return None


async def adopt(own: ServiceTask, observed: Observed) -> None:
    """Take over a container that an earlier agent has started, as far as the networks allow."""
    own.reporter.note_start()
    is_online = own.networks.running is not None
    if is_online:
        own.enter(TaskPhase.RESUMING)
        if observed.state is State.RUNNING:
            is_online = await first_of(_resume(own, observed), _data_plane_stalled(own)) == 0
    is_running = own.reporter.state is TaskState.RUNNING
    if is_online:
        own.enter(TaskPhase.RUNNING if is_running else TaskPhase.STARTING)
    elif is_running:
        own.enter(TaskPhase.RUNNING_OFFLINE)
    elif own.backend.stage() is Stage.SERVING:  # The earlier agent's report was lost.
        own.enter(TaskPhase.RUNNING_OFFLINE)
        own.report_running()
    else:
        own.enter(TaskPhase.STARTING_OFFLINE)


async def _resume(own: ServiceTask, observed: Observed) -> None:
    """Take over the endpoints and ports of a container that an earlier agent has started."""
    if not own.should_stop and not observed.unhealthy:
        own.backend.confirm()
    clients = own.networks.require().clients
    await own.retry_while_serving(lambda: clients.add_task(own.task, is_running=True))
    await own.container.resume()


async def _data_plane_stalled(own: ServiceTask) -> None:
    """Wait until the data plane is stalled. Work that does not need it gets a head start."""
    await asyncio.sleep(STALL_POLL)
    while not own.networks.require().is_stalled:
        await next_poll(STALL_POLL)
