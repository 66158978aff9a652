"""Scales property tests: all examples in ``make test-all``, and a quarter in ``make test``."""

from __future__ import annotations

from hypothesis import settings

ALL, QUICK = 100, 25


def register_profiles() -> None:
    # On a busy machine any example may be slow, which is not a failure.
    settings.register_profile("all", deadline=None, max_examples=ALL)
    settings.register_profile("quick", deadline=None, max_examples=QUICK)
    settings.load_profile("quick")


def examples(count: int) -> int:
    """Return ``max_examples`` for a test that needs another count than ``ALL``."""
    return count * settings().max_examples // ALL
