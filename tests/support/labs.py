"""Labs for tests: a name of their own in every process, and nothing left of them afterwards."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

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


@contextmanager
def shared_lab(
    purpose: str, prepare: Callable[[Lab], object], session: pytest.Session
) -> Iterator[Callable[[], Lab]]:
    """Provide a function that returns a prepared lab: the same one, until a test fails and may leave it broken."""
    labs: dict[int, Lab] = {}  # by the number of failures before it was made

    def current() -> Lab:
        if session.testsfailed not in labs:
            stack.close()
            lab = stack.enter_context(clean_lab(purpose))
            prepare(lab)
            labs[session.testsfailed] = lab
        return labs[session.testsfailed]

    with ExitStack() as stack:
        yield current
