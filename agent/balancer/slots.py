"""Maintains the slots of one service. This module does no I/O.

A change costs time for the targets that it affects, however many others the service has.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T", bound=Hashable)


class Share(NamedTuple):
    """A backend's priority and number of slots."""

    tier: int
    weight: int


class SlotList(Generic[T]):
    """A list in which each target of the lowest tier repeats by its weight.

    Several backends may have the same target. It then has their lowest tier and highest weight.
    """

    def __init__(self) -> None:
        self._shares: dict[T, dict[str, Share]] = {}
        self._weights: dict[int, dict[T, int]] = {}  # The weights, by tier.
        self._changed: dict[T, None] = {}
        self._slots: list[T] = []
        self._positions: dict[T, set[int]] = {}
        self._tier: int | None = None  # The tier of the targets in the list.

    @property
    def weights(self) -> Mapping[T, int]:
        """The weight of each target in the lowest tier."""
        return self._weights[min(self._weights)] if self._weights else {}

    def put(self, key: str, target: T, share: Share | None) -> None:
        """Set the share of the backend with this key, or remove it if ``share`` is None."""
        shares = self._shares.pop(target, {})
        if shares:
            tier = min(shares.values()).tier
            del self._weights[tier][target]
            if not self._weights[tier]:
                del self._weights[tier]
        if share is None:
            shares.pop(key, None)
        else:
            shares[key] = share
        if shares:
            self._shares[target] = shares
            tier = min(shares.values()).tier
            weight = max(other.weight for other in shares.values())
            self._weights.setdefault(tier, {})[target] = weight
        self._changed[target] = None

    def update(self) -> Sequence[T]:
        """Apply the changed shares, moving as few targets as possible, and return the list."""
        weights = self.weights
        tier = min(self._weights, default=None)
        if tier != self._tier:
            self._tier = tier
            self._changed |= dict.fromkeys((*self._positions, *weights))
        gaps = []
        added = []
        for target in self._changed:
            weight = weights.get(target, 0)
            positions = self._positions.pop(target, set())
            while len(positions) > weight:
                gaps.append(positions.pop())
            added += [target] * (weight - len(positions))
            if weight:
                self._positions[target] = positions
        self._changed.clear()
        # New targets fill the gaps first. Targets from the end of the list fill any that remain.
        gaps.sort(reverse=True)
        for target in added:
            self._place(target, gaps.pop() if gaps else len(self._slots))
        for gap in gaps:
            last = self._slots.pop()
            if gap < len(self._slots):
                self._positions[last].remove(len(self._slots))
                self._place(last, gap)
        return self._slots

    def _place(self, target: T, position: int) -> None:
        self._slots[position : position + 1] = [target]
        self._positions[target].add(position)
