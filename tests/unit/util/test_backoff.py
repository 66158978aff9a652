"""Pauses double up to a limit, and start over after a success."""

from swarm.util.backoff import Backoff


def test_pauses_double_up_to_the_limit():
    backoff = Backoff(1, 5)
    assert [backoff.failed() for _ in range(5)] == [1, 2, 4, 5, 5]


def test_a_reset_starts_over():
    backoff = Backoff(1, 5)
    backoff.failed()
    assert backoff.pause == 2
    backoff.reset()
    assert backoff.failed() == 1
