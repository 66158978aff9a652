"""Gives each service a counter, so that its backends take turns. This module does no I/O.

An nftables counter (``numgen inc``) belongs to one rule, and its modulus is fixed. So each service
needs a chain of its own, and another one when its number of slots changes. Adding a chain costs far
more than changing a map, so chains are added in batches and reused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from random import Random
from typing import Final, NamedTuple

from agent.nft import Chain

MIN_BATCH: Final = 2
"""Minimum number of chains that are added at once, so that there is a choice between them."""
MAX_BATCH: Final = 64
"""Maximum number of chains that are added at once. Up to that, a batch doubles their number."""
MAX_SPARE: Final = 128
"""Maximum number of unused chains that a table keeps when it gets new ones."""


class Cycle(NamedTuple):
    """What a counter's chain is made for: a group of services, and a number of slots."""

    suffix: str
    size: int


class TurnChains:
    """The chains with counters in one table.

    Attributes:
        chains: the used and the spare chains, by name.
        version: increases whenever ``chains`` changes.
    """

    def __init__(self, rng: Random) -> None:
        self.chains: dict[str, Chain] = {}
        self.version = 0
        self._rng = rng
        self._used: Counter[Cycle] = Counter()
        self._spare: dict[Cycle, list[str]] = {}

    def take(self, cycle: Cycle) -> str:
        """Reserve a chain, and return its name.

        The choice is random, because services that borrow one chain in a fixed rhythm could each
        find its counter at the same slot every time.
        """
        if not self._spare.get(cycle):
            self._add_batch(cycle)
        self._used[cycle] += 1
        spare = self._spare[cycle]
        return spare.pop(self._rng.randrange(len(spare)))

    def release(self, cycle: Cycle, name: str) -> None:
        """Make a chain available to other services."""
        self._used[cycle] -= 1
        self._spare.setdefault(cycle, []).append(name)

    def reset(self, used: Mapping[str, Cycle], chains: Mapping[str, Chain]) -> None:
        """Keep only the ``used`` chains, whose definitions are in ``chains``."""
        self.chains = {name: chains[name] for name in used}
        self.version += 1
        self._used = Counter(used.values())
        self._spare = {}

    def _add_batch(self, cycle: Cycle) -> None:
        self._spare.pop(cycle, None)
        while sum(map(len, self._spare.values())) > MAX_SPARE:
            oldest = next(iter(self._spare))
            for name in self._spare.pop(oldest):
                del self.chains[name]
        self.version += 1
        count = min(max(self._used[cycle], MIN_BATCH), MAX_BATCH)
        prefix = f"turn{cycle.suffix}-{cycle.size}-{self.version}"
        names = self._spare[cycle] = [f"{prefix}-{number}" for number in range(count)]
        for name in names:
            self.chains[name] = _chain(cycle, first=self._rng.randrange(cycle.size))


def _chain(cycle: Cycle, first: int) -> Chain:
    """Return a chain that marks connections with the numbers of all slots, from ``first`` on."""
    rule = f"meta mark set numgen inc mod {cycle.size}"
    if first:
        # The kernel adds an offset after the modulus, so a second counter takes over at the end.
        rule += f" offset {first} meta mark >= {cycle.size} meta mark set numgen inc mod {first}"
    return Chain(rules=(rule,))
