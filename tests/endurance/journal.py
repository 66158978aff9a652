"""The record of a run: its steps and its counters."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from datetime import UTC, datetime
from pathlib import Path


class Journal:
    """Prints each step, and appends it to a file. Times are in UTC, as in the daemons' logs.

    Attributes:
        recent: the steps since the last heading.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.path = directory / "steps.txt"
        self.recent: list[str] = []
        self._counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._lock = threading.Lock()

    def heading(self, text: str) -> None:
        self.recent = []
        self._write(text)

    def step(self, text: str) -> None:
        self._write(f"  {text}")

    def count(self, group: str, kind: str, number: int = 1) -> None:
        with self._lock:
            self._counts[group][kind] += number

    def totals(self) -> list[str]:
        """Return a line for each group of counters."""
        return [
            f"{counts.total()} {group}: "
            + ", ".join(f"{kind} {number}" for kind, number in sorted(counts.items()))
            for group, counts in sorted(self._counts.items())
        ]

    def _write(self, text: str) -> None:
        line = f"{datetime.now(UTC):%H:%M:%S} {text}"
        with self._lock, self.path.open("a") as file:
            self.recent.append(line)
            print(line, file=file)
            print(line, flush=True)  # noqa: T201
