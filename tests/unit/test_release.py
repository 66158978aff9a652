"""Which releases work together."""

from __future__ import annotations

import pytest

from swarm.errors import PreconditionError
from swarm.release import require_compatible, require_not_ahead, version


@pytest.mark.parametrize("theirs", ["2.4.0", "2.4.9", "2.5.1+next", "2.6.0rc1"])
def test_a_manager_accepts_the_previous_release_and_the_next_one(theirs: str) -> None:
    require_compatible("m1", theirs, ours="2.5.0")


@pytest.mark.parametrize("theirs", ["1.9.0", "2.0.0", "2.3.7"])
def test_an_earlier_release_is_told_both_ways_to_catch_up(theirs: str) -> None:
    steps = (
        "upgrade it to 2.4.0 first, or drain it, disable its daemon, reboot it and install 2.5.1"
    )
    with pytest.raises(PreconditionError, match=f"m1 has Overswarm {theirs}.*; {steps}"):
        require_compatible("m1", theirs, ours="2.5.1")


def test_a_major_release_has_no_previous_one_to_name() -> None:
    with pytest.raises(PreconditionError, match=r"with 2\.0\.0; drain it"):
        require_compatible("m1", "1.9.0", ours="2.0.0")


@pytest.mark.parametrize("check", [require_compatible, require_not_ahead])
@pytest.mark.parametrize("theirs", ["2.7.0", "2.12.0", "3.0.0"])
def test_a_later_release_is_told_what_to_install_first(check, theirs: str) -> None:
    with pytest.raises(PreconditionError, match=f"m1 has Overswarm {theirs}.*to 2.6 first"):
        check("m1", theirs, ours="2.5.0")


@pytest.mark.parametrize("text", ["", "1", "x.y", "-1.2", "٣.٤", "9" * 5000])
def test_garbage_is_refused(text: str) -> None:
    with pytest.raises(PreconditionError, match="is not a version"):
        require_compatible("m1", text)


def test_this_release_works_with_itself() -> None:
    require_compatible("m1", version())


@pytest.mark.parametrize("theirs", ["0.1.0", "1.9.0", "2.3.7", "2.6.0"])
def test_a_stored_version_may_be_of_any_earlier_release(theirs: str) -> None:
    require_not_ahead("m1", theirs, ours="2.5.0")
