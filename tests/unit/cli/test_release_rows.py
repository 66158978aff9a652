"""What ``swarm compose releases`` says about each release."""

import pytest

from swarm.api.overswarm.v1.releases_pb2 import Release
from swarmctl.cli.compose.releases import rows_of


@pytest.mark.parametrize(
    ("outcome", "is_current"),
    [
        ("SUCCEEDED", True),
        ("ADOPTED", True),
        ("FAILED", False),
        ("INTERRUPTED", False),
        ("IN_PROGRESS", False),
    ],
)
def test_only_a_newest_release_that_has_run_is_current(outcome, is_current):
    history = [
        Release(number=1, outcome="RELEASE_OUTCOME_SUCCEEDED"),
        Release(number=2, outcome=f"RELEASE_OUTCOME_{outcome}"),
    ]
    shown = [(row["Number"], row["Current"], row["Note"]) for row in rows_of(history)]
    assert shown == [(2, is_current, "current" if is_current else ""), (1, False, "")]
