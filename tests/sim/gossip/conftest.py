"""Each simulation runs with one seed in CI, and with more before a release."""

from __future__ import annotations

import os

import pytest

SEEDS = int(os.environ.get("OVERSWARM_SEEDS", "4"))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        others = (pytest.param(seed, marks=pytest.mark.release) for seed in range(2, SEEDS + 1))
        metafunc.parametrize("seed", [1, *others])
