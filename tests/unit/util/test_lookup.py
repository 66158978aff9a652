"""An id wins over a name, and a name over an id prefix."""

import pytest

from swarm.errors import InvalidArgumentError
from swarm.util.lookup import lookup

OBJECTS = [("abc1", "xyz"), ("abc2", "twin"), ("def", "x"), ("xyz", "twin"), ("unnamed", "")]


@pytest.mark.parametrize(
    ("reference", "expected"),
    [("xyz", "xyz"), ("x", "def"), ("xy", "xyz"), ("abc2", "abc2"), ("q", None), ("", None)],
)
def test_the_best_match_wins(reference, expected):
    found = lookup("network", reference, OBJECTS, lambda item: item)
    assert (found and found[0]) == expected


@pytest.mark.parametrize("reference", ["abc", "twin"])
def test_an_ambiguous_reference_is_refused(reference):
    with pytest.raises(
        InvalidArgumentError, match=rf"network {reference} is ambiguous \(2 matches"
    ):
        lookup("network", reference, OBJECTS, lambda item: item)
