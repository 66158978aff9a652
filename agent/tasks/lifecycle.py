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


async def run(own: ServiceTask) -> None:
    """Run the task to its end, wait until the manager removes it, and delete it.

    Raises:
        ResumeAgainError: a new object must adopt the running container.
    """
    try:
        if own.phase is TaskPhase.FINDING:
            engine_guard = own.container.guard(lambda: own.should_stop)
            await first_of(
                _live(own), engine_guard, guards.guard_start(own), guards.guard_holdups(own)
            )
    except ContainerLostError as lost:
        own.enter(TaskPhase.STRAY)
        if own.reporter.state <= TaskState.RUNNING:  # Otherwise, only its clean-up waited.
            await stopping.give_up(own, lost)
    except ResumeAgainError:
        if not own.is_written_off:
            raise
    if own.is_stray:
        own.enter(TaskPhase.STRAY)
    if own.phase in {TaskPhase.STRAY, TaskPhase.AWAITING_ENGINE}:
        await first_of(stopping.stop_stray(own), stopping.stop_held_up_stray(own))
    own.enter(TaskPhase.ENDED)
    await own.changes.until(lambda: own.assignment is None)
    await stopping.delete(own)


async def _live(own: ServiceTask) -> None:
    try:
        observed = await own.retry_while_serving(lambda: resuming.find_container(own))
        if observed is None or observed.state is State.CREATED:
            await starting.start(own, observed)
        else:
            await resuming.adopt(own, observed)
        if own.phase not in WINDING_DOWN:
            await own.retry_while_serving(lambda: serving.serve(own))
    except (InvariantError, ContainerLostError, ResumeAgainError):
        raise
    except SwarmError as error:
        log.warning("task.failed", task=own.task.id, reason=str(error))
        await stopping.abandon(own, str(error))
    except Exception as error:  # a bug here must not end the other tasks
        log.exception("task.crashed", task=own.task.id)
        await stopping.abandon(own, f"internal error: {type(error).__name__}")
