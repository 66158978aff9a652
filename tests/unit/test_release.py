"""Which releases work together."""

from __future__ import annotations

import pytest

from swarm.errors import PreconditionError
from swarm.release import require_compatible, version


@pytest.mark.parametrize("theirs", ["2.0.0", "2.3.7", "2.4.9", "2.5.1+next", "2.6.0rc1"])
def test_a_manager_accepts_earlier_releases_and_the_next_one(theirs: str) -> None:
    require_compatible("m1", theirs, ours="2.5.0")


@pytest.mark.parametrize(
    ("theirs", "first"), [("1.3.7", "1.4"), ("2.7.0", "2.6"), ("2.12.0", "2.6"), ("3.5.0", "2.6")]
)
def test_others_are_told_what_to_install_first(theirs: str, first: str) -> None:
    with pytest.raises(PreconditionError, match=f"m1 has Overswarm {theirs}.*to {first} first"):
        require_compatible("m1", theirs, ours="2.5.0")


@pytest.mark.parametrize("text", ["", "1", "x.y", "-1.2", "٣.٤", "9" * 5000])
def test_garbage_is_refused(text: str) -> None:
    with pytest.raises(PreconditionError, match="is not a version"):
        require_compatible("m1", text)


def test_this_release_works_with_itself() -> None:
    require_compatible("m1", version())


def test_this_release_accepts_every_earlier_one() -> None:
    """A manager checks which release wrote its log, so a refusal would lock out stored data."""
    for minor in range(1, int(version().split(".")[1])):
        require_compatible("m1", f"0.{minor}.0")
