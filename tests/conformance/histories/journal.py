"""Reads what a service's programs have written to their shared folder during a step."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping
from pathlib import Path


class Journal:
    """The files that the script in ``commands`` writes. They show events that polls would miss.

    Args:
        folder: the folder to create, which the service's containers mount.
        exits: the Unix time at which each task's container has ended, by the task's ID.
    """

    def __init__(self, folder: Path, exits: Mapping[str, float]) -> None:
        (folder / "serving").mkdir(parents=True)
        self._folder = folder
        self._exits = exits
        self._began_at = 0.0

    def begin_step(self) -> None:
        self._began_at = time.time()
        for name in ("starts", "runs"):
            (self._folder / name).write_text("")

    def seconds(self) -> float:
        return time.time() - self._began_at

    def starts(self) -> list[int]:
        return self._versions("starts")

    def runs(self) -> list[int]:
        return self._versions("runs")

    def lowest(self) -> int:
        """Return the lowest number of programs that have served at any moment of the step."""
        periods = [
            (marker.stat().st_mtime, self._exits.get(marker.name, math.inf))
            for marker in (self._folder / "serving").iterdir()
        ]
        return lowest_overlap(periods, since=self._began_at)

    def _versions(self, name: str) -> list[int]:
        return sorted(map(int, (self._folder / name).read_text().split()))


def lowest_overlap(periods: Collection[tuple[float, float]], *, since: float) -> int:
    """Return the lowest number of periods that contain a moment at or after ``since``."""
    moments = [since, *(end for _, end in periods if since < end < math.inf)]
    return min(sum(start <= moment < end for start, end in periods) for moment in moments)
