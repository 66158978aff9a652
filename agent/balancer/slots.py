"""Maintains the slots of one service. This module does no I/O.

Unless weights differ, a change moves only a few slots, however many the service has.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T", bound=Hashable)


class Share(NamedTuple):
    """A backend's priority and weight."""

    tier: int
    weight: int


class SlotList(Generic[T]):
    """A list of the targets in the lowest tier.

    Several backends may have the same target. It then has their lowest tier and highest weight.
    """

    def __init__(self) -> None:
        self._shares: dict[T, dict[str, Share]] = {}
        self._weights: dict[int, dict[T, int]] = {}  # The weights, by tier.
        self._changed: dict[T, None] = {}
        self._slots: list[T] = []
        self._positions: dict[T, int] = {}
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
            if target in weights:
                if target not in self._positions:
                    added.append(target)
            elif target in self._positions:
                gaps.append(self._positions.pop(target))
        self._changed.clear()
        # New targets fill the gaps first. Targets from the end of the list fill any that remain.
        gaps.sort(reverse=True)
        for target in added:
            self._place(target, gaps.pop() if gaps else len(self._slots))
        for gap in gaps:
            last = self._slots.pop()
            if gap < len(self._slots):
                self._place(last, gap)
        return self._slots

    def _place(self, target: T, position: int) -> None:
        self._slots[position : position + 1] = [target]
        self._positions[target] = position


def interleave(targets: Sequence[T], weights: Mapping[T, int], limit: int) -> tuple[T, ...]:
    """Repeat targets in proportion to their weights, each at even intervals, up to ``limit``."""
    distinct = set(weights.values())
    if len(distinct) <= 1:
        return tuple(targets[:limit])
    divisor = math.gcd(*distinct)
    if sum(weights.values()) // divisor > limit:  # Coarser weights are better than unused targets.
        halved = {target: (weight + 1) // 2 for target, weight in weights.items()}
        return interleave(targets, halved, limit)
    turns = []
    for index, target in enumerate(targets):
        count = weights[target] // divisor
        phase = (index + 0.5) / len(targets)
        turns += [((turn + phase) / count, index) for turn in range(count)]
    return tuple(targets[index] for _, index in sorted(turns))
