"""Takes a service task through its phases, from its assignment to its removal."""

from __future__ import annotations

import structlog

from agent.lifecycle.supervision import first_of
from agent.runtime.spec import State
from agent.tasks import guards, resuming, serving, starting, stopping
from agent.tasks.container import ContainerLostError, ResumeAgainError
from agent.tasks.phase import WINDING_DOWN, TaskPhase
from agent.tasks.task import ServiceTask
from swarm.errors import InvariantError, SwarmError
from swarm.model import TaskState

log = structlog.get_logger(component="tasks")


async def run(service_task: ServiceTask) -> None:
    """Run the task to its end, wait until the manager removes it, and delete it.

    Raises:
        ResumeAgainError: a new object must adopt the running container.
    """
    try:
        if service_task.phase is TaskPhase.FINDING:
            await first_of(
                _live(service_task),
                service_task.container.attend(),
                guards.guard_start(service_task),
                guards.guard_silence(service_task),
            )
    except ContainerLostError as lost:
        service_task.enter(TaskPhase.STRAY)
        if service_task.reporter.state <= TaskState.RUNNING:  # Otherwise, only its clean-up waited.
            await stopping.give_up(service_task, lost)
    except ResumeAgainError:
        if not service_task.is_written_off:
            raise
    if service_task.is_stray:
        service_task.enter(TaskPhase.STRAY)
    if service_task.phase in {TaskPhase.STRAY, TaskPhase.AWAITING_ENGINE}:
        await first_of(stopping.stop_stray(service_task), stopping.stop_held_up_stray(service_task))
    service_task.enter(TaskPhase.ENDED)
    await service_task.changes.until(lambda: service_task.assignment is None)
    await stopping.delete(service_task)


async def _live(service_task: ServiceTask) -> None:
    try:
        observed = await service_task.retry_while_serving(
            lambda: resuming.find_container(service_task)
        )
        if observed is None or observed.state is State.CREATED:
            await starting.start(service_task, observed)
        else:
            await resuming.adopt(service_task, observed)
        if service_task.phase not in WINDING_DOWN:
            await service_task.retry_while_serving(lambda: serving.serve(service_task))
    except (InvariantError, ContainerLostError, ResumeAgainError):
        raise
    except SwarmError as error:
        log.warning("task.failed", task=service_task.task.id, reason=str(error))
        await stopping.abandon(service_task, str(error))
    except Exception as error:  # a bug here must not end the other tasks
        log.exception("task.crashed", task=service_task.task.id)
        await stopping.abandon(service_task, f"internal error: {type(error).__name__}")
