"""Timers on a clock that neither jumps nor runs backwards."""

from __future__ import annotations

import pytest

from agent.gossip.timers import MAX_SLEEP, MAX_STEP, Timers


def test_timers_run_in_order_unless_cancelled() -> None:
    timers, ran = Timers(0.0), []
    timers.after(1.0, lambda: ran.append("b"))
    timers.after(0.5, lambda: ran.append("a"))
    timers.after(1.0, lambda: ran.append("c"))
    timers.after(0.1, lambda: ran.append("never")).cancel()
    assert timers.next_deadline() == 0.5
    timers.advance(1.0)
    timers.run_due()
    assert ran == ["a", "b", "c"]
    assert timers.next_deadline() is None


def test_clock_neither_jumps_nor_runs_backwards() -> None:
    timers, ran = Timers(100.0), []
    timers.after(10.0, lambda: ran.append(1))
    timers.advance(5000.0)
    timers.run_due()
    assert not ran
    assert timers.stalled == pytest.approx(4900.0 - MAX_STEP)
    assert timers.next_deadline() == pytest.approx(5000.0 + 10.0 - MAX_STEP)
    timers.advance(50.0)
    assert timers.next_deadline() == pytest.approx(50.0 + 10.0 - MAX_STEP)
    for second in range(9):
        timers.advance(51.0 + second)
        timers.run_due()
    assert ran == [1]


def test_rounding_does_not_delay_a_timer() -> None:
    timers, ran = Timers(1085.1234567), []
    for step in (0.1, 0.7, 0.3, 1e-3, 0.2):
        timers.after(step, lambda: ran.append(1))
        deadline = timers.next_deadline()
        assert deadline is not None
        timers.advance(deadline)
        timers.run_due()
    assert len(ran) == 5


def test_rounds_without_work_wake_nobody_and_keep_their_rhythm() -> None:
    timers, work = Timers(0.0), list[str]()
    timers.every(0.2, work.clear, first=0.1, needed=lambda: bool(work))
    assert timers.next_deadline() == MAX_SLEEP
    timers.advance(1.0)
    work.append("event")
    timers.run_due()
    assert work
    assert timers.next_deadline() == pytest.approx(1.1)
    timers.advance(1.1)
    timers.run_due()
    assert not work
