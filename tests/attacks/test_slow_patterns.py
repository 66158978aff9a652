"""Attack: a short text makes a regular expression backtrack for hours, during which the process does nothing else."""

from __future__ import annotations

import pytest

from manager.cluster.annotations import MAX_NAME, check_name
from manager.cluster.service_spec import MAX_SPEC
from swarm.docker.template import render
from swarm.errors import InvalidArgumentError


@pytest.mark.parametrize("end", ".-_")
def test_a_long_name_with_an_invalid_end_is_refused(end: str) -> None:
    with pytest.raises(InvalidArgumentError):
        check_name("a" * (MAX_NAME - 1) + end)


@pytest.mark.parametrize("filling", " {")
def test_a_long_template_without_an_end_is_refused(filling: str) -> None:
    with pytest.raises(InvalidArgumentError):
        render("{{" + filling * MAX_SPEC, {})


def test_a_long_text_without_a_closing_quote_is_refused() -> None:
    with pytest.raises(InvalidArgumentError):
        render("{{" + '"\\' * (MAX_SPEC // 2) + "}}", {})


def test_unterminated_comments_do_not_search_the_rest_of_the_template() -> None:
    text = "*" * 4_000_000
    assert render("{{/*}}" * 20_000 + text, {}) == text
