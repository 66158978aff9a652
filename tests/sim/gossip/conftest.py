"""Each simulation runs with one seed in `make test`, another in CI, and more before a release."""

from __future__ import annotations

import os

import pytest

SEEDS = int(os.environ.get("OVERSWARM_SEEDS", "4"))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        others = (pytest.param(seed, marks=pytest.mark.release) for seed in range(3, SEEDS + 1))
        metafunc.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.long), *others])
