"""Simulated managers under every kind of fault at once.

``make test`` runs a few seeds, ``make test-all`` a few hundred. For more, use ``make soak``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from support.managers import register, scenario

BLOCK = 5


def _blocks(simulate: Callable[[int], object], seeds: int) -> list[Any]:
    """Only the first block of seeds runs every time."""
    return [
        pytest.param(simulate, first, marks=[pytest.mark.long] if first else [])
        for first in range(0, seeds, BLOCK)
    ]


@pytest.mark.parametrize(
    ("simulate", "first"), [*_blocks(register.simulate, 400), *_blocks(scenario.simulate, 120)]
)
def test_managers_survive_all_faults(simulate: Callable[[int], object], first: int) -> None:
    """No invariant breaks, no acknowledged write is lost, and clients see a possible history."""
    for seed in range(first, first + BLOCK):
        try:
            simulate(seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
