from __future__ import annotations

import asyncio
import time

import pytest


@pytest.fixture
async def steady_clock() -> None:
    """Advance the loop's clock only while it waits, so that load cannot trigger timeouts."""
    loop = asyncio.get_running_loop()
    now, select = loop.time(), loop._selector.select

    def wait(timeout: float | None):
        nonlocal now
        start = time.monotonic()
        events = select(timeout)
        waited = time.monotonic() - start
        now += waited if timeout is None else min(waited, timeout)
        return events

    loop.time, loop._selector.select = lambda: now, wait  # each test has a loop of its own


@pytest.fixture
async def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the event loop's time pass only while it is idle, and then in one jump.

    A sleep costs nothing, and everything that is due meanwhile has run when it ends. Calls for
    other threads run at once.
    """
    loop = asyncio.get_running_loop()
    now, select = loop.time(), loop._selector.select

    def jump(timeout):
        nonlocal now
        events = select(timeout and 0)
        now += 0 if events else timeout or 0
        return events

    async def call(function, *args):
        return function(*args)

    monkeypatch.setattr(loop, "time", lambda: now)
    monkeypatch.setattr(loop._selector, "select", jump)
    monkeypatch.setattr(loop, "run_in_executor", lambda _, *work: loop.create_task(call(*work)))
