"""Values that can be watched."""

import asyncio

import pytest

from agent.watched import Watched, next_poll


async def test_a_reader_gets_the_latest_value_after_each_change():
    watched = Watched(1)
    values = aiter(watched)
    assert await anext(values) == 1
    watched.set(2)
    watched.set(3)
    assert await anext(values) == 3
    waiting = asyncio.ensure_future(anext(values))
    watched.set(3)
    await asyncio.sleep(0)
    assert not waiting.done()
    watched.set(4)
    assert await waiting == 4


async def test_waiting_ends_with_the_condition_or_the_time():
    watched = Watched(1)
    assert not await watched.until(lambda: watched.value == 2, 0)
    asyncio.get_running_loop().call_soon(watched.set, 2)
    assert await watched.until(lambda: watched.value == 2, 30)


@pytest.mark.parametrize(
    ("now", "interval", "end"),
    [(100.3, 1, 101), (100.3, 0.5, 100.5), (101.7, 5, 105), (101, 1, 102), (100.999, 1, 102)],
)
async def test_polls_end_at_the_next_multiple_of_their_interval(
    monkeypatch: pytest.MonkeyPatch, now: float, interval: float, end: float
) -> None:
    """The last case is a poll that wakes a millisecond early and must not run twice."""
    slept = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: now)
        patch.setattr(asyncio, "sleep", sleep)
        await next_poll(interval)
    assert now + sum(slept) == pytest.approx(end)
