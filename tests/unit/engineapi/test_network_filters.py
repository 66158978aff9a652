"""Filters that the conformance scenarios cannot compare with Docker's."""

from __future__ import annotations

import time

import pytest

from swarmctl.engineapi import names
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.network_filters import MAX_GROUPS, MAX_REPETITIONS, matches, until

BLUE = {"Name": "blue", "Id": "abc", "Driver": "overlay", "Scope": "swarm", "Labels": None}


@pytest.mark.parametrize(
    ("pattern", "found"),
    [("lu", True), ("^b.*e$", True), ("^(red|blue)$", True), ("^lu", False), ("[", False)],
)
def test_a_name_filter_is_a_regular_expression(pattern, found):
    assert matches(BLUE, {"name": [pattern]}) is found


@pytest.mark.parametrize(
    "pattern", ["(a+)+$", ".*" * (MAX_REPETITIONS + 1), "(a|a)" * (MAX_GROUPS + 1)]
)
def test_an_expression_that_could_take_long_is_refused(pattern):
    with pytest.raises(RefusedError, match="too complex"):
        matches(BLUE, {"name": [pattern]})


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1h30m", 4600), ("500ms", 9999.5), ("86400", 86400), ("1970-01-02T00:00:00Z", 86400)],
)
def test_until_is_a_duration_or_a_time(monkeypatch, text, seconds):
    monkeypatch.setattr(time, "time", lambda: 10000)
    assert until([text]) == seconds


@pytest.mark.parametrize("values", [["yesterday"], [""], ["1h", "2h"]])
def test_any_other_until_is_refused(values):
    with pytest.raises(RefusedError, match="until filter"):
        until(values)


def test_a_generated_name_is_not_taken(monkeypatch):
    monkeypatch.setattr(names.secrets, "choice", min)
    taken = {"agile_albatross", "agile_albatross2"}
    assert names.unused_name(names.random_name(), taken) == "agile_albatross3"
