"""Labs for tests: a name of their own in every process, and nothing left of them afterwards."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from swarmctl.lab.cluster import Lab
from swarmctl.lab.leftovers import find_leftovers


@contextmanager
def clean_lab(purpose: str) -> Iterator[Lab]:
    """Provide a lab that must leave nothing behind; ``purpose`` has up to 5 letters."""
    if os.geteuid() != 0:
        pytest.skip("needs root: makes network namespaces")
    lab = Lab(f"{purpose}{os.getpid()}")
    try:
        yield lab
    finally:
        lab.down()
    assert find_leftovers(lab.name) == []
