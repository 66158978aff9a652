"""The queue of broadcasts waiting to be transmitted."""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from dataclasses import dataclass
from typing import Final

MIN_TRANSMITS: Final = 12
"""Minimum number of transmissions of a broadcast, except in very small clusters.

A node misses a broadcast with probability exp(-transmits), and must then wait for the next
push/pull. Memberlist's formula alone gives only 4 transmissions below 10 nodes.
"""


def retransmit_limit(mult: int, nodes: int) -> int:
    """Return how many times a broadcast is transmitted in a cluster with ``nodes`` members."""
    minimum = min(MIN_TRANSMITS, 2 * (nodes - 1))  # Two transmissions per peer are enough.
    return max(minimum, mult * math.ceil(math.log10(nodes + 1)))


@dataclass(slots=True)
class _Broadcast:
    name: str
    message: bytes
    id: int
    transmits: int = 0

    @property
    def order(self) -> tuple[int, int, int, _Broadcast]:
        """The broadcast's sort key. IDs are unique, so the last element is never compared."""
        return (self.transmits, -len(self.message), -self.id, self)


class TransmitLimitedQueue:
    """A priority queue of broadcasts: fewest transmissions first, then longest, then newest.

    This is memberlist's order. A broadcast replaces an older one with the same name. A full queue
    drops the broadcast that has been sent most often.
    """

    def __init__(self, *, limit: int) -> None:
        self._by_name: dict[str, _Broadcast] = {}
        self._order: list[tuple[int, int, int, _Broadcast]] = []
        self._last_id = 0
        self._limit = limit
        self.dropped = 0

    def __len__(self) -> int:
        return len(self._order)

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def put(self, name: str, message: bytes) -> None:
        self.discard(name)
        if len(self._order) >= self._limit:
            self._remove(len(self._order) - 1)
            self.dropped += 1
        self._last_id += 1
        self._insert(_Broadcast(name, message, self._last_id))

    def discard(self, name: str) -> None:
        broadcast = self._by_name.get(name)
        if broadcast is not None:
            self._remove(bisect_left(self._order, broadcast.order))

    def take(
        self, *, room: int, overhead: int, limit: int, count: int = 255, charge: int = 1
    ) -> list[bytes]:
        """Select the broadcasts for the next packet, and count them as transmitted.

        Args:
            room: bytes available.
            overhead: the framing overhead per message, in bytes.
            limit: transmissions after which a broadcast is removed.
            count: maximum number of messages.
            charge: the number of transmissions to count for each selected broadcast.
        """
        taken: list[_Broadcast] = []
        transmits = 0
        while len(taken) < count and self._order:
            # The longest message that fits among those with this many transmissions, or the next
            # ones.
            index = bisect_left(self._order, (transmits, overhead - room, -self._last_id - 1))
            if index == len(self._order):
                break
            _, _, _, broadcast = self._order[index]
            if broadcast.transmits > transmits:
                transmits = broadcast.transmits
                continue
            room -= len(broadcast.message) + overhead
            self._remove(index)
            taken.append(broadcast)
        for broadcast in taken:
            broadcast.transmits += charge
            if broadcast.transmits < limit:
                self._insert(broadcast)
        return [broadcast.message for broadcast in taken]

    def _insert(self, broadcast: _Broadcast) -> None:
        self._by_name[broadcast.name] = broadcast
        insort(self._order, broadcast.order)

    def _remove(self, index: int) -> None:
        _, _, _, broadcast = self._order.pop(index)
        del self._by_name[broadcast.name]
