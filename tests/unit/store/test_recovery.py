"""The version with which the store continues after a loss of history."""

import pytest

from manager.store import begin_new_history
from manager.store.recovery import MAX_FIRST_VERSION
from swarm.errors import ExhaustedError
from swarm.util.durations import SECOND

NOW = 1_800_000_000 * SECOND


def first_version(index, now):
    return begin_new_history(index, b"", now)[0]


@pytest.mark.parametrize("index", [5, 10**9])
def test_a_later_recovery_overtakes_a_busy_history_even_from_an_older_backup(index):
    reached = first_version(10**9, NOW) + 60 * 5000
    assert first_version(index, NOW + 60 * SECOND) > reached


@pytest.mark.parametrize("now", [0, NOW - SECOND, 2**63 - 1])
@pytest.mark.parametrize("index", [5, first_version(5, NOW)])
def test_a_wrong_clock_still_skips_the_lost_history(index, now):
    assert index + 10**9 < first_version(index, now) < MAX_FIRST_VERSION


def test_versions_stay_exact_in_json():
    with pytest.raises(ExhaustedError, match="too high"):
        first_version(MAX_FIRST_VERSION, NOW)
