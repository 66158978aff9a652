"""Lets several histories drain the worker together, because a drain affects them all."""

from __future__ import annotations

import threading
from collections.abc import Callable


class DrainGroup:
    """A barrier that a member can leave, so that a run that breaks off ends no other run."""

    def __init__(self, set_worker: Callable[[str], None], size: int) -> None:
        self._set_worker = set_worker
        self._size = size
        self._arrived = 0
        self._meetings = 0
        self._availability = "active"
        self._condition = threading.Condition()

    def meet(self) -> None:
        """Wait until each other member has arrived or left, which the steps' timeouts ensure."""
        with self._condition:
            meeting = self._meetings
            self._arrived += 1
            self._release_if_complete()
            self._condition.wait_for(lambda: self._meetings > meeting)

    def set_worker(self, availability: str) -> None:
        """Wait for the other members, and then change the worker's availability once for all."""
        self.meet()
        with self._condition:
            if availability != self._availability:
                self._set_worker(availability)
                self._availability = availability

    def leave(self) -> None:
        with self._condition:
            self._size -= 1
            self._release_if_complete()

    def _release_if_complete(self) -> None:
        if self._arrived == self._size:
            self._arrived = 0
            self._meetings += 1
            self._condition.notify_all()
