"""The renewal of a worker's certificate, when the host's clock is set."""

import asyncio
from types import SimpleNamespace

import pytest
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop

from agent.member import renewal


@pytest.mark.parametrize(("step", "waited"), [(0, 1000), (500, 500), (9000, 60), (-9000, 1000)])
def test_it_is_due_by_whichever_clock_is_first(monkeypatch, step, waited):
    clock, offset = VirtualClock(), 0
    monkeypatch.setattr(renewal, "time", SimpleNamespace(time=lambda: clock.now / 1000 + offset))
    waiting = VirtualLoop(clock).spawn(renewal.wait_until(asyncio.Event(), 1000))
    clock.run(1000)
    offset = step
    clock.run((waited - 2) * 1000)
    assert not waiting.done()
    clock.run(2000)
    assert waiting.done()
