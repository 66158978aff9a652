"""Exponential backoff."""

from __future__ import annotations


class Backoff:
    """Exponential retry delays that start at ``first`` seconds and double up to ``longest``."""

    def __init__(self, first: float, longest: float) -> None:
        self._first = min(first, longest)
        self._longest = longest
        self.pause = self._first
        """The delay that will follow the next failure, in seconds."""

    def failed(self) -> float:
        """Count a failure, and return how long to wait before the next attempt."""
        pause = self.pause
        self.pause = min(2 * pause, self._longest)
        return pause

    def reset(self) -> None:
        """Reset the retry delay to its initial value."""
        self.pause = self._first
