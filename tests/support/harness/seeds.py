"""Seeds for the simulations.

They change with the commit, so that every run of CI tries new ones.
"""

from __future__ import annotations

import functools
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest


@functools.cache
def _first() -> int:
    command = ["git", "-C", Path(__file__).parent, "rev-parse", "HEAD"]
    commit = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return int(commit[:7] or "0", 16)  # an unpacked archive has no commit


def blocks(quick: int, long: int, size: int) -> list[object]:
    """Return seed ranges as test parameters.

    There are ``quick`` seeds for ``make test``, and ``long`` more in blocks of ``size``.
    """
    start = _first() + quick
    return [
        pytest.param(range(_first(), start), id="quick"),
        *(
            pytest.param(range(start + n, start + n + size), id=f"long{n}", marks=pytest.mark.long)
            for n in range(0, long, size)
        ),
    ]


def run(simulate: Callable[[int], object], seeds: range, *options: str) -> None:
    """Simulate each seed.

    An error says how to repeat it, with these ``options`` of ``make soak``.
    """
    for seed in seeds:
        try:
            simulate(seed)
        except Exception as error:
            error.add_note(" ".join([f"to repeat: make soak SEEDS=1 FIRST={seed}", *options]))
            raise
