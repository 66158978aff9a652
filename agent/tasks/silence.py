"""Decides what a silent engine means for a task. This module does no I/O.

The host shows whether a task's process runs, but only the engine says how it has ended. So traffic
and replacements follow the process, and a decision about the outcome waits for the engine.

A container serves without its engine, so silence alone never ends a running task that is wanted.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace

from agent.tasks.timing import MISSED_EXIT_SECONDS
from swarm.exit_code import exit_code_matters
from swarm.model import Task, TaskReason, TaskState


class Progress(enum.Enum):
    """How far the latest run of a container has got, as the host shows it."""

    UNSTARTED = enum.auto()
    """The engine has not finished its start, and may do so at any time."""
    RUNNING = enum.auto()
    EXITED = enum.auto()
    MISSING = enum.auto()
    """The daemon has not seen its process, and cannot find one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holdup:
    """A period in which a healthy engine does not say what has become of one container.

    Attributes:
        endpoints: the IDs of the endpoints that the container had while its process ran. A restart
            gets new ones, before it has a process.
        cause: a message for users that names the container.
        is_exit_missed: the engine answers, but has not noticed that the process has ended.
        seconds: how long it has affected this run.
    """

    progress: Progress
    endpoints: frozenset[str] = frozenset()
    cause: str
    is_exit_missed: bool
    seconds: float

    @property
    def has_ended(self) -> bool:
        """Whether the container's command has ended."""
        return self.progress in {Progress.EXITED, Progress.MISSING}


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    """A period in which the engine answers nothing.

    Attributes:
        endpoints: as for a :class:`Holdup`.
        is_long: it has lasted for so long that the node's tasks should move.
        is_first_start: the daemon still awaits the engine's first answer, as after a boot.
        keeps_exit_code: the engine can still tell how a container has ended once it is back.
    """

    progress: Progress
    endpoints: frozenset[str] = frozenset()
    seconds: float
    is_long: bool
    is_first_start: bool
    keeps_exit_code: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """What the node knows about a task without its engine.

    Attributes:
        task: the managers' version, with the restart policy and whether an update monitors it.
        state: the state that the node has reported.
        is_unwanted: the managers have shut it down, or the node is leaving.
        is_stopping: the node has begun to stop it, for example because it is unhealthy.
        is_unhealthy: its health check had failed when the engine last described it.
        is_stray: it has been given up already, or the managers consider it ended.
        is_late_start_harmless: its start hangs, but would harm no other task if it completed.
        has_managers: a manager can be reached to replace it.
        patience: the seconds for which a holdup may delay its replacement.
    """

    task: Task
    state: TaskState
    is_unwanted: bool
    is_stopping: bool
    is_unhealthy: bool
    is_stray: bool
    is_late_start_harmless: bool
    has_managers: bool
    patience: float


class Action(enum.Enum):
    """What the node does about a task."""

    WAIT = enum.auto()
    WITHDRAW = enum.auto()
    """Wait for the exit code, and stop announcing the run that has ended."""
    GIVE_UP = enum.auto()
    """End the task without its engine."""


@dataclass(frozen=True, slots=True)
class Decision:
    """An action, with the text for the task's status and the reason that the managers get.

    Attributes:
        endpoints: the IDs of the endpoints to withdraw.
    """

    action: Action
    text: str = ""
    reason: TaskReason = TaskReason.NONE
    endpoints: frozenset[str] = frozenset()


def decide(standing: Standing, silence: Holdup | Outage) -> Decision:
    """Return what to do about a task now. It is asked again for as long as the silence lasts."""
    task = standing.task
    needs_code = exit_code_matters(task, standing.state, is_monitored=task.is_monitored)
    if isinstance(silence, Outage):
        return _in_outage(standing, silence, needs_code=needs_code and silence.keeps_exit_code)
    decision = _in_holdup(standing, silence, needs_code=needs_code)
    if decision.action is Action.GIVE_UP and standing.is_unhealthy and not standing.is_unwanted:
        return replace(decision, reason=TaskReason.UNHEALTHY)
    return decision


def _in_holdup(standing: Standing, holdup: Holdup, *, needs_code: bool) -> Decision:
    if standing.is_stray:  # Its replacement may be running, but an unfinished start has no process.
        action = Action.WAIT if holdup.progress is Progress.UNSTARTED else Action.GIVE_UP
        return Decision(action, holdup.cause)
    must_stop = standing.is_unwanted or standing.is_stopping
    is_overdue = holdup.seconds >= standing.patience
    can_be_stopped = holdup.progress is not Progress.UNSTARTED or standing.is_late_start_harmless
    if is_overdue and must_stop and can_be_stopped:
        return Decision(Action.GIVE_UP, holdup.cause)
    if not holdup.has_ended:
        is_delayed = must_stop or standing.state is not TaskState.RUNNING
        return Decision(Action.WAIT, holdup.cause if is_delayed else "")
    # Only a job waits for a code that may never come, because it must not run twice.
    is_code_lost = holdup.is_exit_missed and holdup.seconds >= MISSED_EXIT_SECONDS
    if is_code_lost and standing.task.job_iteration is None:
        is_failure = standing.task.is_monitored  # Otherwise, a crashing release would complete.
        reason = TaskReason.RUN_FAILED if is_failure else TaskReason.EXITED_UNATTENDED
        return Decision(Action.GIVE_UP, holdup.cause, reason)
    if is_overdue and not needs_code:
        return Decision(Action.GIVE_UP, holdup.cause, TaskReason.EXITED_UNATTENDED)
    return _await_exit_code(holdup, holdup.cause)


def _in_outage(standing: Standing, outage: Outage, *, needs_code: bool) -> Decision:
    has_exited = outage.progress is Progress.EXITED
    if has_exited and not needs_code:
        return Decision(Action.GIVE_UP, "the container ended while its engine was down")
    awaits_first_start = outage.is_first_start and standing.task.status.state < TaskState.STARTING
    is_stuck = outage.progress is Progress.MISSING and not awaits_first_start
    if outage.is_long and (standing.is_unwanted or (is_stuck and standing.has_managers)):
        text = f"the container engine did not answer for {outage.seconds:.0f} s"
        return Decision(Action.GIVE_UP, text)
    if has_exited:
        return _await_exit_code(outage, "the container engine does not answer")
    return Decision(Action.WAIT)


def _await_exit_code(silence: Holdup | Outage, cause: str) -> Decision:
    text = f"waiting for its exit code: {cause}"
    return Decision(Action.WITHDRAW, text, TaskReason.EXITED_UNATTENDED, silence.endpoints)
