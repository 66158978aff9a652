"""The phases of a service task on its node, and what follows from each. This module does no I/O.

A task's state is what the managers know. Its phase is what the node is doing about it::

    FINDING -> PREPARING -> STARTING -> RUNNING -> STOPPING -> CLEANING_UP -> ENDED
       |                       ^           ^                                    ^
       |-----> RESUMING -------+-----------'      STRAY -> AWAITING_ENGINE -----'
       |          v
       `-----> STARTING_OFFLINE | RUNNING_OFFLINE
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from swarm.errors import InvariantError


class TaskPhase(enum.Enum):
    """What a node is doing about one of its tasks."""

    FINDING = enum.auto()
    """Looks for a container that an earlier agent has created."""
    PREPARING = enum.auto()
    """Pulls the image, and creates, connects and starts a new container."""
    RESUMING = enum.auto()
    """Takes over the endpoints and ports of a container that an earlier agent has started."""
    STARTING = enum.auto()
    """Waits for the command to become healthy, and to listen."""
    RUNNING = enum.auto()
    """Keeps the task announced."""
    STARTING_OFFLINE = enum.auto()
    """Follows a command that does not serve yet, and cannot until the networks work."""
    RUNNING_OFFLINE = enum.auto()
    """Follows a command that serves, but whose endpoints it cannot take over yet."""
    STOPPING = enum.auto()
    """Drains the task and stops its command."""
    CLEANING_UP = enum.auto()
    """Disconnects the container of a command whose end has been reported."""
    STRAY = enum.auto()
    """Stops and disconnects a container whose task has ended for the managers, or is lost."""
    AWAITING_ENGINE = enum.auto()
    """Waits for an engine that is held up by the container of a stray whose process has ended."""
    ENDED = enum.auto()
    """Has no command to follow, and waits for the managers to remove the task."""

    def to(self, successor: TaskPhase) -> TaskPhase:
        """Return ``successor``, or raise InvariantError if it cannot follow this phase."""
        if successor is not self and successor not in _SUCCESSORS[self]:
            raise InvariantError(f"a task cannot go from {self.name} to {successor.name}")
        return successor


OFFLINE: Final = frozenset({TaskPhase.STARTING_OFFLINE, TaskPhase.RUNNING_OFFLINE})
"""The phases that only report exits and obey orders. Working networks start a new adoption."""

BLOCKED_BY_STALL: Final = frozenset({TaskPhase.PREPARING, TaskPhase.STARTING_OFFLINE})
"""The phases in which a task neither serves nor gets further while the networks are stalled."""

BEFORE_CONNECTION: Final = BLOCKED_BY_STALL | {TaskPhase.FINDING, TaskPhase.RESUMING}
"""The phases in which a stall blocks a task, and those that lead to them."""

HOLDS_NOTHING: Final = frozenset({TaskPhase.PREPARING, TaskPhase.AWAITING_ENGINE, TaskPhase.ENDED})
"""The phases in which no command has volumes or host ports that another task has to wait for."""

STOPPED: Final = frozenset({TaskPhase.CLEANING_UP, TaskPhase.AWAITING_ENGINE, TaskPhase.ENDED})
"""The phases in which a task's command neither runs nor is going to."""

WINDING_DOWN: Final = STOPPED | {TaskPhase.STOPPING, TaskPhase.STRAY}
"""The phases from which a task never serves again."""

_INTERRUPTIONS: Final = frozenset({TaskPhase.STOPPING, TaskPhase.STRAY})
"""An order or an error stops a task, and a lost engine or a stall makes it a stray."""

_SUCCESSORS: Final[Mapping[TaskPhase, frozenset[TaskPhase]]] = {
    TaskPhase.FINDING: _INTERRUPTIONS | OFFLINE | {TaskPhase.PREPARING, TaskPhase.RESUMING},
    TaskPhase.PREPARING: _INTERRUPTIONS
    | {TaskPhase.STARTING, TaskPhase.CLEANING_UP, TaskPhase.ENDED},
    TaskPhase.RESUMING: _INTERRUPTIONS | OFFLINE | {TaskPhase.STARTING, TaskPhase.RUNNING},
    TaskPhase.STARTING: _INTERRUPTIONS | {TaskPhase.RUNNING, TaskPhase.CLEANING_UP},
    TaskPhase.RUNNING: _INTERRUPTIONS | {TaskPhase.CLEANING_UP},
    TaskPhase.STARTING_OFFLINE: _INTERRUPTIONS | {TaskPhase.CLEANING_UP},
    TaskPhase.RUNNING_OFFLINE: _INTERRUPTIONS | {TaskPhase.CLEANING_UP},
    TaskPhase.STOPPING: _INTERRUPTIONS | {TaskPhase.CLEANING_UP},
    TaskPhase.CLEANING_UP: _INTERRUPTIONS | {TaskPhase.ENDED},
    TaskPhase.STRAY: frozenset({TaskPhase.AWAITING_ENGINE, TaskPhase.ENDED}),
    TaskPhase.AWAITING_ENGINE: frozenset({TaskPhase.ENDED}),
    TaskPhase.ENDED: _INTERRUPTIONS,  # The container of an unstarted task is deleted in this phase.
}
