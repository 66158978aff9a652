"""Lifeguard: more accurate failure detection on a node that may itself be slow.

Source: Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for More Accurate Failure
Detection", section IV; the arithmetic is memberlist's.
"""

from __future__ import annotations

import math

from agent.gossip.config import Timing


class Awareness:
    """This node's health score: 0 is healthy, ``awareness_max - 1`` the worst.

    It rises when probes fail without a nack and when this node has to refute a suspicion. A high
    score means that this node rather than the others is at fault, so it probes more slowly.
    """

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self.score = 0

    def apply(self, delta: int) -> None:
        self.score = max(0, min(self._maximum - 1, self.score + delta))

    def scale(self, seconds: float) -> float:
        """Multiply an interval by the health score plus one, so an unhealthy node waits longer."""
        return seconds * (self.score + 1)


class Suspicion:
    """The timeout within which a suspected member must prove that it is alive.

    The timeout starts at its maximum and shrinks towards the minimum as other members confirm the
    suspicion. One slow node therefore cannot quickly declare a member dead, but several that agree
    can.

    Attributes:
        minimum: the minimum timeout in seconds.
    """

    def __init__(self, from_: str, *, now: float, members: int, timing: Timing) -> None:
        self._start = now
        self._from = {from_}
        # A small cluster has too few members to confirm a suspicion.
        wanted = max(0, timing.suspicion_mult - 2)
        self._confirmations = wanted if members - 2 >= wanted else 0
        scale = max(1.0, math.log10(max(1, members)))
        self.minimum = timing.suspicion_mult * scale * timing.probe_interval
        self._maximum = timing.suspicion_max_mult * self.minimum

    def confirm(self, from_: str) -> bool:
        """Record that another member shares the suspicion. Return whether the timeout shrinks."""
        if len(self._from) > self._confirmations or from_ in self._from:
            return False
        self._from.add(from_)
        return True

    def restart(self, now: float) -> None:
        """Start the timeout again. The confirmations still count."""
        self._start = now

    @property
    def deadline(self) -> float:
        """The time at which the suspected member will be declared dead."""
        if not self._confirmations:
            return self._start + self.minimum
        share = math.log(len(self._from)) / math.log(self._confirmations + 1)
        timeout = self._maximum - share * (self._maximum - self.minimum)
        return self._start + max(self.minimum, timeout)
