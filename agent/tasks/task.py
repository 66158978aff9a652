"""Manages the lifecycle of a service task, from its assignment to its removal."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, TypeVar

import structlog

from agent.lifecycle.supervision import first_of
from agent.networks import Stage
from agent.networks.current import CurrentNetworks
from agent.ports.directory import host_ports
from agent.runtime.spec import CommandError, State
from agent.session.events import SessionPhase
from agent.session.service import Session
from agent.tasks.backend import Backend
from agent.tasks.container import (
    ContainerLostError,
    ContainerRestartedError,
    Holdup,
    Observed,
    Progress,
    ResumeAgainError,
    TaskContainer,
    UnreportedExitError,
)
from agent.tasks.endpoints import overlays
from agent.tasks.listening import ListeningCheck, listening_versions
from agent.tasks.names import container_name
from agent.tasks.neighbours import have_same_service, may_share_data, may_start_beside_successor
from agent.tasks.phase import (
    BEFORE_CONNECTION,
    BLOCKED_BY_STALL,
    HOLDS_NOTHING,
    OFFLINE,
    STOPPED,
    WINDING_DOWN,
    TaskPhase,
)
from agent.tasks.reporter import Reporter
from agent.tasks.start_limiter import StartLimiter
from agent.tasks.status import (
    explain_absence,
    may_give_up,
    needs_exit_code,
    outcome_of,
    unhealthy_error,
)
from agent.tasks.stop_signal import StopSignal
from agent.tasks.timing import MISSED_EXIT_SECONDS, TaskTiming
from agent.watched import Changes, next_poll
from swarm.contract import SHORT_ID
from swarm.errors import InvariantError, SwarmError, UnavailableError
from swarm.model import Task, TaskReason, TaskState
from swarm.settings.stop_grace import stop_grace_of
from swarm.util.backoff import Backoff

STALL_POLL: Final = 1.0
"""Seconds between an unconnected task's checks of whether the networks have stalled."""

STOP_ATTEMPTS: Final = 2
"""Number of times that an engine is asked to stop a container before its process is signalled."""

T = TypeVar("T")

log = structlog.get_logger(component="tasks")


class ServiceTask:
    """Runs one service task, and reports its state changes to the managers.

    ``others`` is a function that returns all service tasks on this node, which share ``starts``.
    ``stop_signal`` knows whether a keeper or an earlier daemon has begun to stop the task.

    :mod:`agent.tasks.phase` describes the phases that a task goes through.

    Attributes:
        task: the latest version of the task from the managers.
        phase: what this node is doing about the task.
    """

    def __init__(
        self,
        task: Task,
        *,
        session: Session,
        networks: CurrentNetworks,
        container: TaskContainer,
        timing: TaskTiming,
        others: Callable[[], Iterable[ServiceTask]] = tuple,
        starts: StartLimiter | None = None,
        stop_signal: StopSignal | None = None,
        listening: ListeningCheck = listening_versions,
    ) -> None:
        self._backend = Backend(lambda: self.task, networks, timing, listening)
        self._stop_signal = stop_signal or StopSignal()
        self.task = task
        self._assignment: Task | None = task  # None while the managers do not assign it.
        self._session = session
        self._networks = networks
        self.container = container
        self._timing = timing
        self._others = others
        self._starts = starts or StartLimiter()
        self._changes = Changes()
        self._holdup: Holdup | None = None
        self._reporter = Reporter(task, session, container, self._backend)
        self.phase = (
            TaskPhase.STRAY if task.status.state >= TaskState.COMPLETE else TaskPhase.FINDING
        )

    @property
    def name(self) -> str:
        """The task's name for users. One that was found in the runtime has only an ID."""
        if self.task.service_annotations.name:
            return container_name(self.task)
        return self.task.id[:SHORT_ID]

    def update(self, task: Task | None) -> None:
        """Apply the latest version of the task, which is None if the manager has removed it."""
        if task is not self._assignment:
            self._assignment = task
            self.task = task or self.task
            self._changes.notify()

    def _enter(self, phase: TaskPhase) -> None:
        self.phase = self.phase.to(phase)
        self._changes.notify()

    @property
    def _is_written_off(self) -> bool:
        """Whether the managers no longer hold back the task's replacement until it has stopped."""
        return self._assignment is None or self.task.status.state is TaskState.ORPHANED

    @property
    def is_stray(self) -> bool:
        """Whether the managers consider the task ended, although its command may still run."""
        if self.phase is TaskPhase.STRAY:
            return True
        return self._is_written_off and self.phase not in HOLDS_NOTHING

    @property
    def _should_stop(self) -> bool:
        is_unwanted = self._is_written_off or self.task.desired_state > TaskState.RUNNING
        return is_unwanted or self._stop_signal.was_sent

    async def run(self) -> None:
        """Run the task to its end, wait until the manager removes it, and delete it.

        Raises:
            ResumeAgainError: a new object must adopt the running container.
        """
        try:
            if self.phase is TaskPhase.FINDING:
                engine_guard = self.container.guard(lambda: self._should_stop)
                await first_of(
                    self._live(), engine_guard, self._guard_start(), self._guard_holdups()
                )
        except ContainerLostError as lost:
            self._enter(TaskPhase.STRAY)
            if self._reporter.state <= TaskState.RUNNING:  # Otherwise, only its clean-up waited.
                await self._give_up(lost)
        except ResumeAgainError:
            if not self._is_written_off:
                raise
        if self.is_stray:
            self._enter(TaskPhase.STRAY)
        if self.phase in {TaskPhase.STRAY, TaskPhase.AWAITING_ENGINE}:
            await first_of(self._stop_stray(), self._stop_held_up_stray())
        self._enter(TaskPhase.ENDED)
        await self._changes.until(lambda: self._assignment is None)
        await self.delete()

    async def _live(self) -> None:
        try:
            observed = await self._retry_while_serving(self._find_container)
            if observed is None or observed.state is State.CREATED:
                await self._start(observed)
            else:
                await self._adopt(observed)
            if self.phase not in WINDING_DOWN:
                await self._retry_while_serving(self._serve)
        except (InvariantError, ContainerLostError, ResumeAgainError):
            raise
        except SwarmError as error:
            log.warning("task.failed", task=self.task.id, reason=str(error))
            await self._abandon(str(error))
        except Exception as error:  # a bug here must not end the other tasks
            log.exception("task.crashed", task=self.task.id)
            await self._abandon(f"internal error: {type(error).__name__}")

    async def _guard_start(self) -> None:
        """Raise ContainerLostError if stalled networks keep the task from serving.

        The managers learn of a stall only after a while, and assign tasks to the node until then.
        """
        while self.phase in BEFORE_CONNECTION:
            if self._is_blocked and self._may_give_up:
                if self._networks.running is None:
                    raise ContainerLostError("the node's networks could not start")
                raise ContainerLostError(
                    "the node's data plane stalled before the task had started"
                )
            await next_poll(STALL_POLL)
        await asyncio.get_running_loop().create_future()

    @property
    def _is_blocked(self) -> bool:
        """Whether the task's start cannot go on, because the networks are stalled."""
        if self.phase not in BLOCKED_BY_STALL or not self._networks.is_stalled:
            return False
        if self.phase is TaskPhase.STARTING_OFFLINE:
            return self._may_run  # Otherwise, its own outcome is about to be reported.
        networks = self._networks.running
        if networks is None or overlays(self.task):
            return True
        return networks.is_stalled and bool(host_ports(self.task) or self._strays())

    @property
    def _may_give_up(self) -> bool:
        """Whether a manager can be reached to replace an unstarted task, if it is still wanted."""
        has_managers = self._session.phase is SessionPhase.ACTIVE
        return has_managers and (self._should_stop or may_give_up(self.task))

    async def _retry_while_serving(self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step, and repeat it after an error for as long as the task is serving.

        An error of the engine or the host is no reason to stop a container that works.
        """
        while True:
            try:
                return await step()
            except SwarmError as error:
                if isinstance(error, InvariantError) or not self._is_serving:
                    raise
                log.warning("task.unobserved", task=self.task.id, reason=str(error))
            await self._changes.changed(self._timing.retry)

    @property
    def _is_serving(self) -> bool:
        """Whether the task is wanted, and was running and connected when it was last seen."""
        if self._should_stop or self.phase in WINDING_DOWN:
            return False
        if self._reporter.state is not TaskState.RUNNING:
            return False
        observed = self.container.observed
        if observed is not None and (observed.state.over or observed.unhealthy):
            return False
        if self._networks.running is None or not overlays(self.task):
            return True
        return self._backend.stage() is Stage.SERVING or self._backend.is_portless

    # -- holdups -------------------------------------------------------------------------------

    async def _guard_holdups(self) -> None:
        """Show holdups in the status, and raise ContainerLostError if the task need not wait."""
        async with contextlib.aclosing(self.container.holdups()) as holdups:
            async for holdup in holdups:
                self._holdup = holdup
                if holdup is None:
                    self._reporter.report_wait("", has_process=True)
                elif self.phase not in STOPPED:
                    self._react_to(holdup)

    def _react_to(self, holdup: Holdup) -> None:
        is_stopping = self._should_stop or self.phase is TaskPhase.STOPPING
        if holdup.progress is Progress.EXITED:
            self._backend.withdraw_endpoints()
        if holdup.seconds >= self._timing.patience:
            if is_stopping and (not self._may_start_late or self._is_late_start_harmless()):
                raise ContainerLostError(holdup.cause)
            if holdup.has_ended and not self._awaits_exit_code(holdup):
                raise UnreportedExitError(holdup.cause)
        if holdup.has_ended:
            self._reporter.report_wait(f"waiting for its exit code: {holdup.cause}")
        elif is_stopping or self._reporter.state is not TaskState.RUNNING:
            self._reporter.report_wait(holdup.cause, has_process=not self._may_start_late)

    def _awaits_exit_code(self, holdup: Holdup) -> bool:
        """Return whether to keep waiting. Only a job does so for a code that may never come."""
        is_lost = holdup.is_exit_missed and holdup.seconds >= MISSED_EXIT_SECONDS
        if is_lost and self.task.job_iteration is None:
            return False
        return needs_exit_code(self.task, self._reporter.state)

    @property
    def _may_start_late(self) -> bool:
        """Whether the engine hangs in the container's start, which cannot be cancelled."""
        return self._holdup is not None and self._holdup.progress is Progress.UNSTARTED

    def _is_late_start_harmless(self) -> bool:
        neighbours = (other.task for other in self._others())
        return self._is_written_off or may_start_beside_successor(self.task, neighbours)

    async def _stop_held_up_stray(self) -> None:
        """Stop a stray's process whenever its engine is held up, until cancelled."""
        async with contextlib.aclosing(self.container.holdups()) as holdups:
            async for holdup in holdups:
                self._holdup = holdup
                self._changes.notify()
                may_run = self.phase is TaskPhase.STRAY and not self._may_start_late
                if holdup is not None and may_run:
                    await self._stop_stray_directly()

    async def _stop_stray_directly(self) -> None:
        if not await self._stop(has_engine=False):
            self._backend.withdraw()
            with self._cleaning_up():
                await self._backend.detach()
            self._enter(TaskPhase.AWAITING_ENGINE)

    async def _held_up(self) -> None:
        """Wait for the next holdup."""
        async with contextlib.aclosing(self.container.holdups()) as holdups:
            async for holdup in holdups:
                if holdup is not None:
                    return

    # -- stop ----------------------------------------------------------------------------------

    async def _stop(self, *, has_engine: bool = True) -> str:
        """Stop the command. Every stop of a task by the daemon goes through here.

        If the engine is lost or refuses, the process is signalled directly, so that it does not
        run beside its replacement. Return what went wrong, or an empty string.
        """
        self._backend.set_stage(Stage.DRAINING)
        refusal = ""
        for _ in range(STOP_ATTEMPTS if has_engine else 0):
            try:
                await self._stop_signal.stop(self.container, self._grace)
            except SwarmError as error:
                log.warning("task.leftover", task=self.task.id, reason=str(error))
                refusal = str(error)
            if not self._may_run:
                return refusal
        with self._cleaning_up():
            if await self._stop_signal.stop_directly(self.container, self._grace):
                return refusal
        return refusal or "the container was killed and disconnected, but has not exited yet"

    async def _give_up(self, lost: ContainerLostError) -> None:
        """End a task without its engine, so that it is replaced like one on a node that is down.

        No restart attempt is used up, unless its health check has failed.
        """
        reason = str(lost)
        log.warning("task.lost", task=self.task.id, reason=reason)
        has_ended = self._holdup is not None and self._holdup.has_ended
        if self._should_stop and not has_ended:
            with self._cleaning_up():
                await self._backend.drain(asyncio.get_running_loop().create_future())
        if problem := await self._stop(has_engine=False):
            reason += f"; {problem}"
        self._backend.withdraw()
        observed = self.container.observed
        if self._holdup and observed and observed.unhealthy and not self._should_stop:
            state, why = TaskState.FAILED, TaskReason.UNHEALTHY
            reason = unhealthy_error(observed, f"{observed.health_output}\n{reason}".strip())
        elif isinstance(lost, UnreportedExitError):
            state, why = TaskState.SHUTDOWN, TaskReason.EXITED_UNATTENDED
        else:
            state, why = TaskState.SHUTDOWN, TaskReason.NONE
        self._reporter.report(state, reason, reason=why, has_process=bool(problem))
        with self._cleaning_up():
            await self._backend.detach()  # its addresses go to other tasks
        if has_ended and not problem:
            self._enter(TaskPhase.AWAITING_ENGINE)

    async def _stop_stray(self) -> None:
        """Stop the container of a task that was given up, as soon as its runtime responds."""
        self._backend.set_stage(Stage.DRAINING)
        while True:
            try:
                await self._stop_found_container()
                break
            except ContainerLostError:
                await self._stop_stray_directly()
        with self._cleaning_up():
            await self._disconnect()

    async def _stop_found_container(self) -> None:
        """Inspect the container, and make sure that it neither runs nor starts."""
        try:
            observed = await self.container.observe(patient=True)
            if observed is not None and observed.state is State.CREATED:
                await self._delete_container()
            elif observed is not None and not observed.state.over:
                await self._stop()
                if (
                    self.phase is TaskPhase.AWAITING_ENGINE
                ):  # Its process had ended before this stop.
                    await self._report_exit_code()
            elif observed is not None:
                await self._report_exit_code()
        except SwarmError as error:
            log.warning("task.leftover", task=self.task.id, reason=str(error))
            await self._stop()

    async def stop_for_leave(self) -> None:
        """Drain and stop the task after :meth:`run` was cancelled, with or without its engine."""
        if self.phase in STOPPED:
            return
        self._stop_signal.resume()
        if self._may_run and not self._stop_signal.was_sent:
            with self._cleaning_up():
                await self._backend.drain(asyncio.get_running_loop().create_future())
        has_stopped = False
        with contextlib.suppress(ContainerLostError, ResumeAgainError):
            engine_guard = self.container.guard(lambda: True)
            has_stopped = (
                await first_of(self._stop_found_container(), engine_guard, self._held_up()) == 0
            )
        problem = "" if has_stopped else await self._stop(has_engine=False)
        self._backend.withdraw()
        if self._session.task(self.task.id) is None or self._reporter.state > TaskState.RUNNING:
            return
        if has_stopped and self.container.observed and not self._may_run:
            self._stop_signal.resume()
            self.report_container()  # It may have finished before it was signalled.
        else:
            self._reporter.report(TaskState.SHUTDOWN, problem, has_process=bool(problem))

    async def _report_exit_code(self) -> None:
        """Add the outcome to an exit that was reported without it, unless it was a stop."""
        is_unattended = self._reporter.reason is TaskReason.EXITED_UNATTENDED
        if is_unattended and not self._stop_signal.was_sent:
            with contextlib.suppress(ContainerLostError):
                await self.container.check_exit()
                self.report_container()

    @property
    def _may_run(self) -> bool:
        observed = self.container.observed
        if observed is None:
            return self.task.status.container is not None
        return not observed.state.over

    async def _abandon(self, reason: str) -> None:
        """Stop the container after an error in the agent or engine, and mark the task failed.

        The report follows the stop, because it makes the managers start a replacement.
        """
        self._enter(TaskPhase.STOPPING)
        await self._stop()
        await self._end(TaskState.FAILED, reason)

    async def _end(
        self, state: TaskState, err: str = "", reason: TaskReason = TaskReason.NONE
    ) -> None:
        """Report the end of a task whose command no longer runs, and then disconnect it.

        The report comes first, because the clean-up needs the data plane, which may be stalled.
        """
        self._enter(TaskPhase.CLEANING_UP)
        self._backend.withdraw()
        self._reporter.report(state, err, reason=reason)
        with self._cleaning_up():
            await self._disconnect()

    async def _end_unstarted(self, state: TaskState, err: str = "") -> None:
        """Report the end of a task whose command has never run, and then delete its container."""
        self._enter(TaskPhase.ENDED)
        self._backend.withdraw()
        self._reporter.report(state, err, has_container=False)
        await self._networks.started()
        with self._cleaning_up():
            await self._delete_container()

    async def delete(self) -> None:
        """Delete the task's container and endpoints, and stop reporting it."""
        with self._cleaning_up():
            await self._delete_container()
        self._session.forget(self.task.id)

    @contextlib.contextmanager
    def _cleaning_up(self) -> Iterator[None]:
        """Log and suppress cleanup errors, so that the task still reaches its next state."""
        try:
            yield
        except SwarmError as error:
            log.warning("task.leftover", task=self.task.id, reason=str(error))

    # -- start ---------------------------------------------------------------------------------

    async def _start(self, leftover: Observed | None) -> None:
        """Start a new container, or end the task. ``leftover`` is one that has never started."""
        self._enter(TaskPhase.PREPARING)
        state = self.task.status.state
        if TaskState.STARTING <= state < TaskState.COMPLETE:
            await self._end_unstarted(TaskState.FAILED, explain_absence(self.task.status, leftover))
            return
        if self._networks.running is None:
            await self._unless_stopping(self._networks.started())
        if leftover is not None:
            await self._delete_container()  # an earlier agent may have left it half set up
        if state >= TaskState.COMPLETE:
            self._enter(TaskPhase.ENDED)
            return
        if not self._should_stop and not await self._prepare():
            return
        await self._changes.until(
            lambda: self.task.desired_state >= TaskState.RUNNING or self._is_written_off
        )
        try:
            await self._unless_stopping(self._await_turn())
            await self._launch()
        finally:
            self._starts.release(self.task.id)

    async def _await_turn(self) -> None:
        """Take a place in the start limit, without holding it while waiting for strays."""
        while True:
            await self._strays_stopped()
            await self._starts.acquire(self.task.id)
            if not self._strays():
                return
            self._starts.release(self.task.id)

    async def _launch(self) -> None:
        """Connect and start the prepared container, or end the task."""
        if self._should_stop:
            await self._end_unstarted(TaskState.SHUTDOWN)
            return
        try:
            await self._networks.require().clients.add_task(self.task)
            await self.container.connect()
        except SwarmError as error:
            await self._reject(error)
            return
        self._reporter.report(TaskState.STARTING)
        try:
            await self.container.start()
        except CommandError as error:
            await self._end(TaskState.FAILED, str(error))
            return
        self._reporter.note_start()
        self._enter(TaskPhase.STARTING)

    async def _adopt(self, observed: Observed) -> None:
        """Take over a container that an earlier agent has started, as far as the networks allow."""
        self._reporter.note_start()
        is_online = self._networks.running is not None
        if is_online:
            self._enter(TaskPhase.RESUMING)
            if observed.state is State.RUNNING:
                is_online = await first_of(self._resume(observed), self._data_plane_stalled()) == 0
        is_running = self._reporter.state is TaskState.RUNNING
        if is_online:
            self._enter(TaskPhase.RUNNING if is_running else TaskPhase.STARTING)
        elif is_running:
            self._enter(TaskPhase.RUNNING_OFFLINE)
        elif self._backend.stage() is Stage.SERVING:  # The earlier agent's report was lost.
            self._enter(TaskPhase.RUNNING_OFFLINE)
            self._report_running()
        else:
            self._enter(TaskPhase.STARTING_OFFLINE)

    async def _resume(self, observed: Observed) -> None:
        """Take over the endpoints and ports of a container that an earlier agent has started."""
        if not self._should_stop and not observed.unhealthy:
            self._backend.confirm()
        clients = self._networks.require().clients
        await self._retry_while_serving(lambda: clients.add_task(self.task, is_running=True))
        await self.container.resume()

    async def _data_plane_stalled(self) -> None:
        """Wait until the data plane is stalled. Work that does not need it gets a head start."""
        await asyncio.sleep(STALL_POLL)
        while not self._networks.require().is_stalled:
            await next_poll(STALL_POLL)

    async def _networks_working(self) -> None:
        networks = await self._networks.started()
        while networks.is_stalled:
            await next_poll(STALL_POLL)

    async def _find_container(self) -> Observed | None:
        """Return the state of a container that an earlier agent created for this task, if any.

        If the task has already started, wait for an unavailable engine.
        """
        with contextlib.suppress(UnavailableError):
            return await self.container.observe(
                patient=self.task.status.state >= TaskState.STARTING
            )
        return None

    def _strays(self) -> list[ServiceTask]:
        """Return the service's replaced tasks on this node that may still run."""
        return [other for other in self._others() if other.blocks(self.task)]

    def blocks(self, task: Task) -> bool:
        """Return whether this is a stray that another task has to wait for."""
        if not self.is_stray or not have_same_service(task, self.task):
            return False
        return not self._may_start_late or may_share_data(task, self.task)

    async def _strays_stopped(self) -> None:
        """Wait for the service's strays, which would use the same volumes and host ports."""
        while strays := self._strays():
            self._reporter.report_wait(await strays[0].make_way(self.task))

    async def make_way(self, task: Task) -> str:
        """Wait a while for this stray to stop blocking a task. Return why it still does, or ""."""
        if await self._changes.until(lambda: not self.blocks(task), self._timing.patience):
            return ""
        text = f"waiting for the earlier task {self.name} to stop"
        return text if self._holdup is None else f"{text}: {self._holdup.cause}"

    async def _prepare(self) -> bool:
        """Pull the image and create the container, or reject the task and return False."""
        self._reporter.report(TaskState.ACCEPTED)
        try:
            self._reporter.report(TaskState.PREPARING)
            if not await self._unless_stopping(self.container.fetch()):
                return True
            if await first_of(self.container.create(), self._guard_creation()) == 1:
                return True
        except SwarmError as error:
            await self._reject(error)
            return False
        observed = self.container.observed
        self._reporter.warnings = list(observed.warnings) if observed else []
        for warning in self._reporter.warnings:
            log.warning("task.engine_warning", task=self.task.id, text=warning)
        self._reporter.report(TaskState.READY)
        return True

    async def _guard_creation(self) -> None:
        """Report a slow creation, and return once it delays a stop.

        If the engine creates the container after all, it is deleted with its task or as a stray.
        """
        await asyncio.sleep(self._timing.patience)
        self._reporter.report_wait(
            f"the engine has not created container {self.name} yet,"
            " probably because of a slow volume or disk"
        )
        await self._changes.until(lambda: self._should_stop)

    async def _reject(self, error: SwarmError) -> None:
        log.warning("task.rejected", task=self.task.id, reason=str(error))
        await self._end_unstarted(TaskState.REJECTED, str(error))

    async def _unless_stopping(self, work: Awaitable[object]) -> bool:
        """Await ``work``, but cancel it and return False if the task must stop first."""
        return await first_of(work, self._changes.until(lambda: self._should_stop)) == 0

    # -- running -------------------------------------------------------------------------------

    async def _serve(self) -> None:
        """Serve until the task ends, repeating the readiness checks after each restart."""
        while True:
            try:
                if self.phase not in OFFLINE:
                    await self._unless_stopping(self._become_healthy())
                return await self._finish()
            except ContainerRestartedError:
                log.info("task.restarted", task=self.task.id)

    async def _become_healthy(self) -> None:
        await first_of(self.container.healthy(), self._reporter.report_failing_checks())
        self._reporter.note_health()

    async def _announce(self, ended: asyncio.Future[None]) -> None:
        """Announce a healthy task's names, make it a backend once it listens, and report it.

        If the service's other tasks show that it is unlikely to listen, it is reported at once, so
        that updates proceed. The load balancer still waits, in case it does listen.
        """
        loop = asyncio.get_running_loop()
        began = loop.time()
        is_reported = False
        is_health_reported = self.phase is TaskPhase.RUNNING

        def is_well() -> bool:
            observed = self.container.observed
            is_ending = ended.done() or self._should_stop
            return not (is_ending or observed is None or observed.state.over or observed.unhealthy)

        # An engine removes the endpoints of a crashed command before it reports the crash.
        is_new = self._backend.stage() in {Stage.STARTING, None} and overlays(self.task)
        while is_new and is_well():
            listens = await self._backend.check_listening()
            if listens or self._backend.is_overdue(loop.time() - began):
                if not listens:
                    await self.container.observe(patient=True)  # check that it is still running
                await self._backend.check_ipv6()
                if is_well():
                    self._backend.announce_portless()
                    self._backend.set_stage(Stage.SERVING)
                break
            if not is_reported and is_well() and self._backend.is_like_portless_peers():
                self._backend.announce_portless()
                self._enter(TaskPhase.RUNNING)
                self._report_running()
                is_reported = True
            is_slow = loop.time() - began >= self._timing.health_report
            if is_slow and not (is_reported or is_health_reported) and is_well():
                self._reporter.report(TaskState.STARTING)
                is_health_reported = True
            self._backend.announce_names()
            await self._changes.changed(self._timing.poll)  # the kernel does not report a listen()
        if is_well() and not is_reported:
            self._enter(TaskPhase.RUNNING)
            self._report_running()

    async def _finish(self) -> None:
        """Serve until the command exits, becomes unhealthy, or is shut down by the manager."""
        problem = ""
        ended: asyncio.Future[None] = asyncio.ensure_future(self.container.wait())
        ended.add_done_callback(lambda _: self._changes.notify())
        try:
            is_over = self._changes.until(lambda: ended.done() or self._should_stop)
            await first_of(is_over, self._keep_announced(ended))
            if not self._may_run:  # Its own outcome counts, even if it should stop by now.
                await asyncio.wait((ended,), timeout=self._timing.retry)
            stopping = not ended.done()
            if ended.done():
                await ended
            observed = self.container.observed
            unhealthy = observed is not None and observed.unhealthy and not observed.state.over
            if unhealthy:  # the command still runs
                ended = asyncio.get_running_loop().create_future()
            if stopping or unhealthy:
                self._enter(TaskPhase.STOPPING)
                with self._cleaning_up():
                    await self._backend.drain(ended)
                problem = await self._stop()
        finally:
            ended.cancel()
        if problem:
            await self._end(TaskState.FAILED, problem)
        elif stopping:
            await self._end(TaskState.SHUTDOWN)
        elif unhealthy:
            output = observed.health_output if observed else ""
            error = unhealthy_error(self.container.observed, output)
            await self._end(TaskState.FAILED, error, TaskReason.UNHEALTHY)
        else:
            self._enter(TaskPhase.CLEANING_UP)
            self._backend.withdraw()
            self.report_container()
            with self._cleaning_up():
                await self._disconnect()

    async def _keep_announced(self, ended: asyncio.Future[None]) -> None:
        """Announce the task, and then changes to its labels and sockets, until cancelled."""
        if self.phase in OFFLINE:
            await self._networks_working()
            raise ResumeAgainError
        await self._announce(ended)
        rechecks = Backoff(self._timing.poll, self._timing.recheck)
        late_at = time.monotonic() + self._timing.portless
        is_settled = False
        while True:
            self._backend.announce_balancing()
            await self._changes.changed(None if is_settled else rechecks.failed())
            is_late = time.monotonic() > late_at
            is_settled = is_settled or await self._backend.check_sockets(is_late=is_late)

    @property
    def _grace(self) -> float:
        observed = self.container.observed
        is_spec_known = self.task.spec.container is not None
        if not is_spec_known and observed is not None and observed.stop_grace is not None:
            return observed.stop_grace
        return stop_grace_of(self.task, self._timing.grace)

    async def _disconnect(self) -> None:
        """Release the network resources of an exited container, but keep its log."""
        await self._networks.started()
        self._backend.withdraw()
        await self._backend.detach()
        await self.container.disconnect()

    # -- container and reports ------------------------------------------------------------------

    async def _delete_container(self) -> None:
        await self._backend.detach()
        await self.container.remove()
        self._backend.withdraw()

    def report_container(self) -> None:
        """Report to the managers that the container is running, or how it has exited."""
        observed = self.container.observed
        if observed is None or observed.state is State.CREATED:
            return
        if not observed.message:  # Otherwise, the runtime may have failed to start the command.
            self._reporter.note_start()
        if observed.state is State.RUNNING:
            if self._networks.running is not None:  # Only they know whether it is announced.
                self._report_running()
        elif self._stop_signal.was_sent:
            self._reporter.report(TaskState.SHUTDOWN)
        else:
            self._reporter.report(*outcome_of(observed))

    def _report_running(self) -> None:
        """Report a task that is announced as running, unless the managers know its process."""
        observed = self.container.observed
        if observed is None or observed.state is not State.RUNNING:
            return
        known = self.task.status.container
        process = observed.container_id, observed.pid
        is_other = known is not None and (known.container_id, known.pid) != process
        is_news = self.task.status.state is not TaskState.RUNNING or is_other
        if is_news and (self._backend.stage() is not Stage.STARTING or self._backend.is_portless):
            self._reporter.report(TaskState.RUNNING)
