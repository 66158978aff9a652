"""Keys that the API does not know are reported."""

from swarmctl.engineapi.request import MAX_WARNINGS, warn_of_other_keys


def test_an_unknown_key_with_a_value_is_reported():
    warnings = warn_of_other_keys("R", {"NAME": "a", "Atachable": True, "Empty": None}, ["name"])
    assert warnings == ["Atachable is not a field of this API and was ignored"]


def test_the_number_of_warnings_is_limited():
    assert len(warn_of_other_keys("R", {str(n): 1 for n in range(100)}, ())) == MAX_WARNINGS
