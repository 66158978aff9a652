"""Decides when to send liveness probes, and which paths work. This module does no I/O.

See ``docs/decisions/0014-liveness-probes.md``. All times are in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.dataplane.model import PathState
from swarm.util.ip import IPAddress

INTERVAL: Final = 0.25
"""Time between the probes of a path that is in use or unreachable."""
RETRY_INTERVAL: Final = 0.05
"""Time between the retries of an unanswered probe."""
LOST_INTERVAL: Final = 1.0
"""Time between the probes of a lost path."""
BATCH_WINDOW: Final = 0.02
"""Probes that are due within this time are sent together, to save wake-ups."""
IN_USE_FOR: Final = 1.5
"""Time for which a path is probed after traffic was reported on it."""

UNREACHABLE_AFTER: Final = 8
"""Number of consecutive unanswered probes that make a path unreachable."""
LOST_AFTER: Final = 48
"""Number of consecutive unanswered probes that make a path lost. They take about 10 s."""

MAX_DELAY: Final = 1.5
"""Longest wait for an answer that counts as the path's delay, rather than as an outage."""
DELAY_GAIN: Final = 0.25
"""Weight of a new sample in the moving average of a path's delay."""

MIN_HOLD: Final = 1.0
"""Time for which a failed path must answer before it is used again."""
MAX_HOLD: Final = 8.0
"""Upper limit of the hold time, which doubles whenever a path fails again."""
STABLE_AFTER: Final = 30.0
"""Time without a failure after which the hold time returns to its minimum."""

SURVEY_SIZE: Final = 64
"""Maximum number of idle paths that are checked because another path has failed."""
SURVEY_PAUSE: Final = 5.0
"""Minimum time between two surveys of idle paths."""


class Path(NamedTuple):
    """The round trip to a peer, through either its plain or its encrypted tunnels."""

    vtep: IPAddress
    encrypted: bool


class Probe(NamedTuple):
    """A probe to send. ``attempt`` is the number of unanswered probes before it."""

    path: Path
    attempt: int


@dataclass(slots=True)
class _Session:
    """The probing state of one path.

    Attributes:
        due: the time of the next probe.
        unanswered: the number of probes since the last answer.
        waiting_since: the time of the first of these probes.
        delay: the average wait for an answer. It includes the retries on a lossy path.
        usable_at: the end of the latest hold time, which began with an answer after a failure.
    """

    due: float = 0.0
    in_use_until: float = -math.inf
    unanswered: int = 0
    waiting_since: float = 0.0
    last_probe: float = 0.0
    last_answer: float = -math.inf
    delay: float = 0.0
    hold: float = MIN_HOLD
    usable_at: float = -math.inf

    @property
    def has_answered(self) -> bool:
        return math.isfinite(self.last_answer)

    def count_probe(self, now: float) -> None:
        """Record that a probe is sent, and schedule the next one."""
        if self.unanswered == 0:
            self.waiting_since = now
        # The first retry and the verdict both wait until an answer could have arrived.
        if self.unanswered in {0, UNREACHABLE_AFTER - 1}:
            pause = self.delay + RETRY_INTERVAL
        elif self.unanswered < UNREACHABLE_AFTER:
            pause = RETRY_INTERVAL
        elif self.unanswered < LOST_AFTER:
            pause = INTERVAL
        else:
            pause = LOST_INTERVAL
        self.unanswered += 1
        self.last_probe = now
        self.due = max(now, self.due) + pause

    def count_answer(self, now: float) -> None:
        """Record an answer, which starts the hold time if the path had failed."""
        if self.unanswered > UNREACHABLE_AFTER:
            is_flapping = self.waiting_since < self.usable_at + STABLE_AFTER
            self.hold = min(2 * self.hold, MAX_HOLD) if is_flapping else MIN_HOLD
            self.usable_at = now + self.hold
        waited = now - self.waiting_since
        round_trip = self.delay
        if self.unanswered and waited <= MAX_DELAY:
            round_trip = max(round_trip, waited)
            gain = DELAY_GAIN if self.has_answered else 1.0
            self.delay += gain * (waited - self.delay)
        # Answers have no sequence number, so the next probe waits for those still in flight.
        # Otherwise they would make a distant peer seem near.
        drained = self.last_probe + round_trip + INTERVAL
        self.due = drained if self.unanswered else max(self.due, now + INTERVAL)
        self.unanswered = 0
        self.last_answer = now


class Detector:
    """Derives the state of each path from the answers to liveness probes.

    Attributes:
        failed: the state of each path that is not reachable.
        changed: the paths whose state has changed. The caller clears this set.
        failures: how often a reachable path has become unreachable.
    """

    def __init__(self) -> None:
        self.failed: dict[Path, PathState] = {}
        self.changed: set[Path] = set()
        self.failures = 0
        self._sessions: dict[Path, _Session] = {}
        self._active: dict[Path, _Session] = {}
        self._next_survey = -math.inf

    def set_paths(self, paths: Collection[Path]) -> None:
        """Set the paths that can be probed. All others count as reachable."""
        for path in self._sessions.keys() - paths:
            del self._sessions[path]
            self._active.pop(path, None)
            self._set_state(path, PathState.REACHABLE)
        for path in paths:
            if path not in self._sessions:
                self._sessions[path] = _Session()

    def check(self, path: Path) -> bool:
        """Probe a path until it answers, and return whether it was idle before."""
        if path in self._active or path not in self._sessions:
            return False
        self._active[path] = self._sessions[path]
        return True

    def used(self, path: Path, now: float) -> bool:
        """Record that a path carries traffic, and return whether it was idle before."""
        if session := self._sessions.get(path):
            session.in_use_until = now + IN_USE_FOR
        return self.check(path)

    def answered(self, path: Path, now: float) -> None:
        """Record an answer to a probe."""
        session = self._active.get(path)
        if session is None:
            return
        session.count_answer(now)
        if now < session.usable_at:
            self._set_state(path, PathState.UNREACHABLE)
            return
        self._set_state(path, PathState.REACHABLE)
        if now >= session.in_use_until:
            del self._active[path]

    def last_answer(self, path: Path) -> float:
        """Return the time of a path's latest answer, or minus infinity."""
        session = self._sessions.get(path)
        return -math.inf if session is None else session.last_answer

    def next_due(self) -> float | None:
        """Return when to call :meth:`tick` next, or None if all paths are idle."""
        return min((session.due for session in self._active.values()), default=None)

    def tick(self, now: float) -> list[Probe]:
        """Update the states and return the probes to send. Report all received answers first."""
        probes = []
        horizon = now + BATCH_WINDOW
        for path, session in list(self._active.items()):
            if session.due > horizon:
                continue
            if session.unanswered == UNREACHABLE_AFTER:
                self._set_state(path, PathState.UNREACHABLE)
                self._survey(path, now)
            # If a path has never answered, the probes may be all that it drops.
            elif session.unanswered == LOST_AFTER and session.has_answered:
                self._set_state(path, PathState.LOST)
            probes.append(Probe(path, session.unanswered))
            session.count_probe(now)
        return probes

    def not_sent(self, probe: Probe) -> None:
        """Stop counting a probe from the latest :meth:`tick` as unanswered."""
        self._sessions[probe.path].unanswered = probe.attempt

    def excuse(self) -> None:
        """Forget the unanswered probes of reachable paths, because answers may have been missed."""
        for path, session in self._active.items():
            if path not in self.failed:
                session.unanswered = 0

    def _survey(self, failed: Path, now: float) -> None:
        """Check other paths, so that rescued connections do not run into the same fault."""
        self.check(Path(failed.vtep, not failed.encrypted))
        if now < self._next_survey:
            return
        self._next_survey = now + SURVEY_PAUSE
        idle = [path for path in self._sessions if path not in self._active]
        idle.sort(key=lambda path: self._sessions[path].in_use_until, reverse=True)
        for path in idle[:SURVEY_SIZE]:
            self.check(path)

    def _set_state(self, path: Path, state: PathState) -> None:
        if state is self.failed.get(path, PathState.REACHABLE):
            return
        self.changed.add(path)
        if path not in self.failed:
            self.failures += 1
        if state is PathState.REACHABLE:
            del self.failed[path]
        else:
            self.failed[path] = state
