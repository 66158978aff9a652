"""Filters that the conformance scenarios cannot compare with Docker's."""

from __future__ import annotations

import asyncio
import time

import pytest

from swarm.errors import InvalidArgumentError, UnavailableError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networking import expressions
from swarmctl.engineapi.networking.network_filters import select, until
from swarmctl.engineapi.specs import names

BLUE = {"Name": "blue", "Id": "abc", "Driver": "overlay", "Scope": "swarm", "Labels": None}


@pytest.mark.parametrize(
    ("pattern", "found"),
    [("lu", True), ("^b.*e$", True), ("^(red|blue)$", True), ("^lu", False), ("[", False)],
)
async def test_a_name_filter_is_a_regular_expression(pattern, found):
    assert await select([BLUE], {"name": [pattern], "id": ["x", "^a"]}) == [BLUE] * found


@pytest.mark.parametrize("pattern", [r"^(\w)+\z", "^[[:lower:]]+$", r"^\pL{4}$", r"\Qblue\E"])
async def test_the_syntax_is_dockers(pattern):
    assert await expressions.search([pattern], ["blue", "a-1"]) == {"blue"}


async def test_a_pattern_that_docker_cannot_compile_matches_nothing():
    patterns = ["^r(?!a)", r"(e)\1", "^pi{,2}nk", "(", "^blue"]
    assert await expressions.search(patterns, {"red", "blue", "green", "pink"}) == {"blue"}


@pytest.mark.parametrize(
    "pattern", ["(a+)+!", ".*" * 50 + "!", f"({'.|' * 5000}.)" * 4 + "!"], ids=len
)
async def test_nothing_backtracks(pattern):
    assert await expressions.search([pattern], ["a" * 63, "aaaa!"]) == {"aaaa!"}


async def test_a_slow_search_is_refused_and_delays_no_cheap_one(monkeypatch):
    slow = asyncio.create_task(expressions.search([".{1000}" * 100 + "!"], ["a" * 1_000_000]))
    await asyncio.sleep(0)
    monkeypatch.setattr(expressions, "MAX_WAIT_SECONDS", 0)
    assert await expressions.search(["^b"], ["blue"]) == {"blue"}
    with pytest.raises(UnavailableError, match="try again"):
        await expressions.search(["b" * 3000], ["blue"])
    with pytest.raises(InvalidArgumentError, match="too complex"):
        await slow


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
