"""Overswarm's answers in ``scenarios/name_table.txt`` hide none that Docker gives."""

from __future__ import annotations

from conformance.scenario import load_all


def cells(lines):
    (_, *columns), *rows = map(str.split, lines)
    for name, *answers in rows:
        for column, answer in zip(columns, answers, strict=False):
            yield (name, column), answer


def test_only_a_service_that_should_have_tasks_hides_an_answer_of_docker():
    (scenario,) = (each for each in load_all() if each.path.stem == "name_table")
    tables = [step for step in scenario.steps if step.command.startswith("lookups ")]
    assert tables
    for step in tables:
        ours = dict(cells(step.expected))
        for key, theirs in cells(step.docker):
            keeps_name = ours[key] in {"down1", "down2"} or (
                key[0] == "down1.example:" and key[1] in {"AAAA", "MX"}
            )
            assert ours[key] == theirs or theirs == "nx*" or keeps_name, key
