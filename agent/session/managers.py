"""Tracks the known managers and chooses one.

A manager's weight starts at the value that the cluster advertises, usually 10. It drops with
failures and rises with successes. Managers are chosen at random in proportion to their weights, so
that nodes spread over all of them and mostly avoid one that fails.

Source: SwarmKit ``remotes/remotes.go``.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Final

from swarm.model import Peer, WeightedPeer

DEFAULT_WEIGHT: Final = 10.0
FAILURE: Final = -10.0
SUCCESS: Final = 10.0
SMOOTHING: Final = 0.5
"""Smoothing factor of the moving average that updates a manager's weight."""

_MIN_WEIGHT: Final = 1.0


class ManagerList:
    """The known managers and their weights.

    Their order is preserved, so that a seeded random choice is reproducible.
    """

    def __init__(self, peers: Iterable[Peer] = ()) -> None:
        self._weights: dict[Peer, float] = dict.fromkeys(peers, DEFAULT_WEIGHT)

    @property
    def peers(self) -> tuple[Peer, ...]:
        return tuple(self._weights)

    def weight(self, peer: Peer) -> float:
        return self._weights[peer]

    def replace(self, listed: Iterable[WeightedPeer]) -> bool:
        """Adopt the cluster's list, and return whether the set of managers changed.

        For a known manager, the new weight is mixed with what this node observed. An empty list is
        ignored, because it would leave this node without any manager to contact.
        """
        wanted = {entry.peer: float(entry.weight) for entry in listed}
        if not wanted:
            return False
        changed = wanted.keys() != self._weights.keys()
        for peer, weight in wanted.items():
            if peer in self._weights:
                wanted[peer] = _mix(self._weights[peer], min(weight, DEFAULT_WEIGHT))
        self._weights = wanted
        return changed

    def observe(self, peer: Peer, observation: float) -> None:
        """Adjust a manager's weight after a ``SUCCESS`` or ``FAILURE``, if it is still listed."""
        if peer in self._weights:
            self._weights[peer] = _mix(self._weights[peer], observation)

    def choose(self, rng: random.Random) -> Peer | None:
        """Choose a manager at random by weight, or return None if none is known."""
        if not self._weights:
            return None
        offset = _MIN_WEIGHT - min(*self._weights.values(), 0.0)
        weights = [weight + offset for weight in self._weights.values()]
        return rng.choices(list(self._weights), weights)[0]


def _mix(old: float, new: float) -> float:
    return (1 - SMOOTHING) * old + SMOOTHING * new
