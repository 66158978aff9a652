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
