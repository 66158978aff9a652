"""Attack: a short text makes a regular expression backtrack for hours, blocking the process."""

from __future__ import annotations

import pytest

from manager.cluster.annotations import MAX_NAME, check_name
from manager.cluster.service_spec import MAX_SPEC
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.template import render
from swarm.errors import InvalidArgumentError
from swarm.model import Node, NodeStatus
from swarm.scheduler.constraints import satisfies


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


def test_thousands_of_constraints_are_not_parsed_for_each_node() -> None:
    excluded = (f"node.ip!=::{number:x}" for number in range(10_000))
    spec = specs_pb2.TaskSpec(placement={"constraints": ["node.ip==::/114", *excluded]})
    placement = spec.placement.SerializeToString()
    nodes = (Node(id="n", status=NodeStatus(addr=f"::{n:x}")) for n in range(9000, 17_000))
    assert sum(satisfies(placement, node) for node in nodes) == 2**14 - 10_000
