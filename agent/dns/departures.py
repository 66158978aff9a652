"""Remembers who had the names and addresses that have left a network. This module does no I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, Generic, NamedTuple, TypeVar

MAX_DEPARTURES: Final = 1024
"""Maximum number of former names, and of former addresses, that a node remembers."""

K = TypeVar("K")


class Departure(NamedTuple):
    """A service's or container's name, and the monotonic time at which it left."""

    owner: str
    time: float


class Departures(Generic[K]):
    """The last departure of each name or address. It may be in use again."""

    def __init__(self) -> None:
        self._departures: OrderedDict[tuple[str, K], Departure] = OrderedDict()

    def note(self, network_id: str, keys: Iterable[K], departure: Departure) -> None:
        for key in keys:
            self._departures[network_id, key] = departure
            self._departures.move_to_end((network_id, key))
            if len(self._departures) > MAX_DEPARTURES:
                self._departures.popitem(last=False)

    def get(self, network_id: str, key: K) -> Departure | None:
        return self._departures.get((network_id, key))
