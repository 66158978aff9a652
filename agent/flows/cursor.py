"""Computes the number of new connections from the kernel's cumulative counters.

The kernel cannot list and reset a set atomically, so the sets are only read, and a cursor stores
the previous values.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple


class Element(NamedTuple):
    """The key under which an nftables set counts connections.

    ``client`` is an address, or an interface name for outbound connections.
    """

    client: str
    server: str
    protocol: str
    port: int


class Count(NamedTuple):
    """A set element's connection count, with the Unix times of its last use and expiry."""

    connections: int
    last: float
    expiry: float


@dataclass(slots=True)
class Cursor:
    """The last reading of the kernel's connection counters for one verdict.

    Attributes:
        total: the counter of all connections, at the latest reading.
        accounted: connections that were found in an element or reported as lost; at least
            ``total``.
        checked: when ``total`` was last known to be current.
        counts: the elements at the latest reading.
    """

    total: int = 0
    accounted: int = 0
    checked: float = 0.0
    counts: dict[Element, Count] = field(default_factory=dict)

    def advance(
        self, total: int, counts: Mapping[Element, Count], now: float
    ) -> tuple[dict[Element, Count], int]:
        """Return the new connections by element, and the number that went unrecorded.

        ``total`` must have been read before ``counts``.
        """
        new = {}
        for element, count in counts.items():
            old = self.counts.get(element)
            # The counter restarts from zero if the element has expired since the last reading.
            added = count.connections
            if old and old.expiry > self.checked and old.connections <= count.connections:
                added -= old.connections
            if added:
                new[element] = count._replace(connections=added)
        self.accounted += sum(count.connections for count in new.values())
        lost = max(total - self.accounted, 0)
        self.accounted += lost
        self.total = total
        self.checked = now
        self.counts = dict(counts)
        return new, lost

    def forget(self, elements: Iterable[Element]) -> None:
        """Forget elements that were deleted from the kernel's set."""
        for element in elements:
            self.counts.pop(element, None)
