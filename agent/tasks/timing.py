"""The timeouts and intervals of a task's lifecycle."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarm.settings.stop_grace import STOP_GRACE

PATIENCE: Final = 20.0
"""Seconds for which a known holdup of the engine may delay a task's replacement."""

STALL_POLL: Final = 1.0
"""Seconds between an unconnected task's checks of whether the networks have stalled."""

MISSED_EXIT_SECONDS: Final = 60.0
"""Seconds after which the code of an exit that the engine has missed counts as lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskTiming:
    """Timeouts and intervals of the task lifecycle, in seconds.

    Attributes:
        listen: how long to wait for a task to listen before announcing it anyway. Less would
            announce slow commands too early, and more would delay commands that never listen.
        takeover: replaces ``listen`` for a task with published ports whose predecessor is still
            serving, as with start-first. It is expected to listen, and no client is waiting for it.
        health_report: how long a healthy task may take to listen before its health is reported
            separately. Each report is a write to the managers' log.
        poll: the interval between checks for a listening socket.
        recheck: the longest interval between checks of a running task's sockets.
        portless: how long to keep checking whether a running task without sockets has opened one.
        propagation: the minimum time between announcing that a backend is draining and stopping it.
            Other nodes need this time to notice. Docker engines also wait 2 seconds.
        successor: how long the only backend keeps serving while it waits for another. With
            start-first, the order to stop can arrive before the gossip about the new task.
        drain: how long connections have to finish after the propagation time. The label
            ``overswarm.grace`` overrides it.
        grace: how long the command has to exit after SIGTERM, unless the service sets a stop grace
            period.
        retry: the pause after a failed attempt to observe a serving task.
        patience: how long a known holdup may delay a task's replacement. The engine may still be
            writing a volume's data. Other waits show in a task's status after this time.
    """

    listen: float = 3.0
    takeover: float = 30.0
    health_report: float = 0.25
    poll: float = 0.05
    recheck: float = 30.0
    portless: float = 300.0
    propagation: float = 2.0
    successor: float = 1.0
    drain: float = 10.0
    grace: float = STOP_GRACE
    retry: float = 2.0
    patience: float = PATIENCE
