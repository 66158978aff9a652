"""Telling a crash loop from single crashes."""

import pytest

from agent.lifecycle.crashes import (
    SHORT_RUN,
    STARTS_FILE,
    Crashes,
    forget_crashes,
    forget_crashes_if_started_by_hand,
    record_start,
)


@pytest.mark.parametrize(
    ("starts", "is_loop", "probation"),
    [
        ((0,), False, 0),
        ((0, 5), False, 0),
        ((0, 900, 905), False, 10),
        ((0, 900, 905, 910), False, 10),
        ((0, 5, 17, 20), True, 24),
        ((0, 5, 10, 10 + SHORT_RUN), False, 0),
    ],
)
def test_a_run_must_outlast_the_failed_ones(starts, is_loop, probation):
    crashes = Crashes(starts)
    assert (crashes.is_loop, crashes.probation) == (is_loop, probation)


def test_a_loop_lasts_until_a_clean_stop(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.lifecycle.crashes.SHORT_RUN", float("inf"))
    (tmp_path / STARTS_FILE).write_bytes(b"\xff damaged")
    assert [record_start(tmp_path).is_loop for _ in range(6)] == [False] * 3 + [True] * 3
    forget_crashes(tmp_path)
    assert not record_start(tmp_path).is_repeated


@pytest.mark.parametrize(
    ("last", "is_loop"),
    [(5, True), (4, False), (0, False), (None, True)],
    ids=["automatic", "by hand between runs", "by hand during a start", "without systemd"],
)
def test_a_start_by_hand_ends_a_loop(tmp_path, monkeypatch, last, is_loop):
    monkeypatch.setattr("agent.lifecycle.crashes.SHORT_RUN", float("inf"))
    for restarts in (0, 1, 2, 3, 4, last):
        monkeypatch.setattr("agent.lifecycle.crashes._count_restarts", lambda count=restarts: count)
        forget_crashes_if_started_by_hand(tmp_path)
        crashes = record_start(tmp_path)
    assert crashes.is_loop is is_loop
