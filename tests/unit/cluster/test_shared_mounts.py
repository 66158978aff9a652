"""The label that names the mounts that several writers may use."""

from __future__ import annotations

import pytest

from swarm.errors import InvalidArgumentError
from swarm.settings.labels import Place, check_values
from swarm.settings.shared_mounts import SHARED_MOUNTS_LABEL, is_shared, shared_targets


def test_paths_are_compared_in_one_spelling() -> None:
    labels = {SHARED_MOUNTS_LABEL: "/srv/uploads/, //my files/./a/.."}
    assert shared_targets(labels) == {"/srv/uploads", "/my files"}
    assert is_shared(labels, "/srv//uploads")
    assert not is_shared(labels, "/srv")


@pytest.mark.parametrize("value", ["true", "uploads", "/uploads,", "/uploads, cache"])
def test_value_that_is_no_list_of_paths_is_refused_and_shares_nothing(value: str) -> None:
    with pytest.raises(InvalidArgumentError, match="paths in the container"):
        check_values({SHARED_MOUNTS_LABEL: value}, Place.SERVICE)
    assert not shared_targets({SHARED_MOUNTS_LABEL: value})
