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


async def find_container(service_task: ServiceTask) -> Observed | None:
    """Return the state of a container that an earlier agent created for this task, if any.

    If the task has already started, wait for an unavailable engine.
    """
    with contextlib.suppress(UnavailableError):
        return await service_task.container.observe(
            patient=service_task.task.status.state >= TaskState.STARTING
        )
    return None


async def adopt(service_task: ServiceTask, observed: Observed) -> None:
    """Take over a container that an earlier agent has started, as far as the networks allow."""
    service_task.reporter.note_start()
    is_online = service_task.networks.running is not None
    if is_online:
        service_task.enter(TaskPhase.RESUMING)
        if observed.state is State.RUNNING:
            is_online = (
                await first_of(_resume(service_task, observed), _data_plane_stalled(service_task))
                == 0
            )
    is_running = service_task.reporter.state is TaskState.RUNNING
    if is_online:
        service_task.enter(TaskPhase.RUNNING if is_running else TaskPhase.STARTING)
    elif is_running:
        service_task.enter(TaskPhase.RUNNING_OFFLINE)
    elif service_task.backend.stage() is Stage.SERVING:  # The earlier agent's report was lost.
        service_task.enter(TaskPhase.RUNNING_OFFLINE)
        service_task.report_running()
    else:
        service_task.enter(TaskPhase.STARTING_OFFLINE)


async def _resume(service_task: ServiceTask, observed: Observed) -> None:
    """Take over the endpoints and ports of a container that an earlier agent has started."""
    is_gone = await service_task.container.is_gone()
    if not (is_gone or service_task.should_stop or observed.unhealthy):
        service_task.backend.confirm()
    clients = service_task.networks.require().clients
    await service_task.retry_while_serving(
        lambda: clients.add_task(service_task.task, is_running=True)
    )
    await service_task.container.resume()


async def _data_plane_stalled(service_task: ServiceTask) -> None:
    """Wait until the data plane is stalled. Work that does not need it gets a head start."""
    await asyncio.sleep(STALL_POLL)
    while not service_task.networks.require().is_stalled:
        await next_poll(STALL_POLL)
