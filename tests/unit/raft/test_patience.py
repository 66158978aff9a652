"""The addition to the election timeout of a member that runs late."""

import pytest

from manager.raft.patience import HALF_LIFE, MAX_DELAY, MAX_PATIENCE, Patience


def test_a_member_that_runs_on_time_adds_nothing():
    patience = Patience()
    assert {patience.after_tick(tick / 10, MAX_DELAY) for tick in range(100)} == {0}


def test_late_ticks_add_time_up_to_the_limit_and_it_decays():
    patience = Patience()
    assert patience.after_tick(0, 0.5) == 2
    assert [patience.after_tick(0, 1) for _ in range(3)] == [6, MAX_PATIENCE, MAX_PATIENCE]
    assert patience.after_tick(HALF_LIFE, 0) == pytest.approx(MAX_PATIENCE / 2)


def test_a_suspension_counts_like_one_late_tick():
    assert Patience().after_tick(600, 600) == 4
