"""Stops tasks on the managers' orders, and answers their queries. This module does no I/O.

Times are those of the monotonic clock, which all processes of a host share.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Protocol

from swarm import keeper_protocol
from swarm.errors import WireError
from swarm.keeper_protocol import Answer
from swarm.timing import EXIT_CONFIRMATION, KILL_TIMEOUT


@dataclass(frozen=True, kw_only=True)
class StoppableTask:
    """How to find and stop a task without its container engine.

    Attributes:
        container_id: empty if the task has not been started.
        directory: the last known directory of its first process in /proc.
        grace: the seconds between its stop signal and SIGKILL.
        is_visible: the daemon has seen that process, so its absence means that it has exited.
    """

    container_id: str
    directory: str
    stop_signal: str
    grace: float
    is_visible: bool = False

    @cached_property
    def encoded(self) -> str:
        """The task as JSON. It is kept, because a change of any task rewrites the briefing."""
        return json.dumps(asdict(self))


@dataclass(frozen=True, slots=True, kw_only=True)
class Briefing:
    """What the daemon leaves in the run directory for whoever takes stop orders in its place.

    Attributes:
        key: authenticates orders and answers.
        host: the address on which gossip listens.
        lease: the seconds for which the managers should wait for the daemon. It is 0 while the
            daemon has a session, so a crash gets no lease.
        tasks: the node's service tasks by ID. Nothing else can be stopped.
    """

    node_id: str
    key: bytes = field(repr=False)
    host: str
    lease: int = 0
    tasks: Mapping[str, StoppableTask] = field(default_factory=dict)


class TaskProcesses(Protocol):
    """The host's side of stopping tasks."""

    def is_running(self, task: StoppableTask) -> bool:
        """Return whether the task's first process exists."""

    def send_signal(self, task: StoppableTask, name: str) -> None:
        """Send a signal to the task's first process, if it exists."""

    def record_stop(self, task_id: str, now: float) -> None:
        """Remember for later processes that a task has been sent its stop signal."""


class StopOrders:
    """Gives each task that it is ordered to stop one stop signal and one grace period.

    ``signalled`` has the times at which earlier processes sent stop signals, by task ID.
    """

    def __init__(
        self, briefing: Briefing, signalled: Mapping[str, float], processes: TaskProcesses
    ) -> None:
        self._briefing = briefing
        self._processes = processes
        self._ids = {keeper_protocol.task_digest(task_id): task_id for task_id in briefing.tasks}
        self._signalled = set(signalled)
        self._kill_at = {
            task_id: signalled[task_id] + task.grace
            for task_id, task in briefing.tasks.items()
            if task_id in signalled
        }
        self._give_up_at: dict[str, float] = {}
        self._ended: set[str] = set()
        self._visible = {task_id for task_id, task in briefing.tasks.items() if task.is_visible}
        self._missing_since: dict[str, float] = {}
        self._missing: set[str] = set()

    @property
    def next_kill(self) -> float | None:
        """The time at which the next grace period ends, or None if none is running."""
        return min(self._kill_at.values(), default=None)

    def answer_untrusted(self, request: bytes, now: float) -> bytes | None:
        """Handle an order or a query, and return the answer. Return None for anything else."""
        key = self._briefing.key
        try:
            digests = keeper_protocol.request_untrusted(key, request)
        except WireError:
            return None
        task_ids = map(self._ids.get, digests)
        if request.startswith(keeper_protocol.PREFIX):
            running = tuple(it is not None and self._stop(it, now) for it in task_ids)
        else:
            running = tuple(it is None or not self._has_exited(it, now) for it in task_ids)
        return keeper_protocol.encode_answer(key, request, Answer(self._briefing.lease, running))

    def _has_exited(self, task_id: str, now: float) -> bool:
        """Return whether a task is known to have ended without a stop signal.

        The search for a missing process reads all of /proc, so it is repeated only once.
        """
        if task_id in self._signalled:
            return False
        is_due = now >= self._missing_since.get(task_id, -math.inf) + EXIT_CONFIRMATION
        if is_due and task_id not in self._missing:
            if self._processes.is_running(self._briefing.tasks[task_id]):
                self._visible.add(task_id)
                self._missing_since.pop(task_id, None)
            elif task_id in self._missing_since:
                self._missing.add(task_id)
            else:
                self._missing_since[task_id] = now
        return task_id in self._missing and task_id in self._visible

    def _stop(self, task_id: str, now: float) -> bool:
        """Begin to stop a task, unless that has begun. Return whether it is still running.

        A process that outlives SIGKILL counts as ended, as it does for the daemon. An ended task is
        remembered, because the search for a missing process reads all of /proc.
        """
        task = self._briefing.tasks[task_id]
        if task_id in self._ended or now >= self._give_up_at.get(task_id, math.inf):
            return False
        if not task.container_id or not self._processes.is_running(task):
            self._ended.add(task_id)
            return False
        if task_id not in self._signalled:
            self._signalled.add(task_id)
            self._kill_at[task_id] = now + task.grace
            self._processes.record_stop(task_id, now)
            self._processes.send_signal(task, task.stop_signal)
        return True

    def kill_overdue(self, now: float) -> None:
        """Kill the tasks whose grace period has ended."""
        for task_id, kill_at in tuple(self._kill_at.items()):
            if kill_at <= now:
                del self._kill_at[task_id]
                self._give_up_at[task_id] = kill_at + KILL_TIMEOUT
                self._processes.send_signal(self._briefing.tasks[task_id], "KILL")
