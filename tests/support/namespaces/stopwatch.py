"""Times calls of the data plane, for tests of scale."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from support.namespaces.dataplanes import planes


def timed(name: str, arguments: Iterable[Any]) -> list[float]:
    """Call a data plane method with each argument; return the seconds that each call took."""
    durations = []
    for argument in arguments:
        start = time.perf_counter()
        planes[-1].call(name, argument)
        durations.append(time.perf_counter() - start)
    return durations
