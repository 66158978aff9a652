"""Attack: a template in a service takes all the time or memory of the agents that get its tasks."""

from __future__ import annotations

import pytest

from manager.cluster.service_spec import MAX_SPEC
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.task_templates import expand_sample
from swarm.errors import InvalidArgumentError
from swarm.model import Annotations

LABELS = {f"label{number}": "x" * 50 for number in range(50)}


def environment(*templates: str) -> list[str]:
    spec = specs_pb2.ContainerSpec(env=[f"A={template}" for template in templates])
    expanded = expand_sample(spec, Annotations(name="web", labels=LABELS))
    return [entry.removeprefix("A=") for entry in expanded.env]


def doubled(times: int) -> str:
    return '{{$a := "x"}}' + "{{$a = print $a $a}}" * times


# Small enough to do no harm to this machine if the limit fails.
ATTACKS = {
    "nested loops": ["{{range $.Service.Labels}}" * 3 + "{{end}}" * 3],
    "doubling": [doubled(24)],
    "squaring": [doubled(12) + '{{$a = join (split $a "x") $a}}'],
    "escaping": ['{{$a := "x"' + " | json" * 24 + "}}"],
    "wide fields": ['{{$a := printf "' + "%999999[1]d" * 20 + '" 1}}'],
    "wide elements": ['{{$a := printf "%99999s" .Service.Labels}}'],
    "rereading": [doubled(14) + '{{printf "' + "%.0[1]x" * 1000 + '" $a}}'],
    "padding": ['{{$a := pad "x" 999999 999999}}'],
    "long output": [doubled(16) + "{{$a}}" * 100],
    "one list many times": [doubled(17) + '{{$a = split $a ""}}{{len' + " $a" * 3000 + "}}"],
    "comparing": [doubled(16) + "{{eq $a" + ' ""' * 1000 + "}}"],
    "sorting": ["{{range 2000}}{{range $.Service.Labels}}{{break}}{{end}}{{end}}"],
    "splitting": [doubled(16) + '{{$b := split $a ""}}' * 8],
    "many templates": [doubled(16)] * 100,
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_expensive_templates_are_refused(attack: str) -> None:
    with pytest.raises(InvalidArgumentError, match="too much time or memory"):
        environment(*ATTACKS[attack])


def test_half_a_character_is_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="not a valid string"):
        environment('{{"\\ud800"}}')


def test_a_large_ordinary_environment_is_within_the_limit() -> None:
    templates = ["A={{.Service.Name}}"] * 500 + ['B={{index .Service.Labels "label1"}}'] * 50
    found = environment(*templates, "x" * MAX_SPEC)
    assert set(found) == {"A=web", f"B={LABELS['label1']}", "x" * MAX_SPEC}
