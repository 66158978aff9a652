"""Tests of waiting for state."""

from __future__ import annotations

import asyncio

import pytest

from agent.watched import next_poll


@pytest.mark.parametrize(
    ("now", "interval", "end"),
    [(100.3, 1, 101), (100.3, 0.5, 100.5), (101.7, 5, 105), (101, 1, 102), (100.999, 1, 102)],
)
async def test_polls_end_at_the_next_multiple_of_their_interval(
    monkeypatch: pytest.MonkeyPatch, now: float, interval: float, end: float
) -> None:
    """The last case is a poll that the event loop woke a millisecond early, and that must not run twice."""
    slept = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
        patch.setattr(asyncio, "sleep", sleep)
        await next_poll(interval)
    assert now + sum(slept) == pytest.approx(end)
