"""Attack: a template in a service takes all the time or memory of the agents that get its tasks."""

from __future__ import annotations

import pytest

from agent.tasks.image_spec import container_spec
from manager.cluster.service_spec import MAX_SPEC
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import InvalidArgumentError
from swarm.model import Annotations, Task, TaskSpec

LABELS = {f"label{number}": "x" * 50 for number in range(50)}


def environment(*templates: str) -> list[str]:
    spec = TaskSpec(container=specs_pb2.ContainerSpec(env=templates).SerializeToString())
    task = Task(spec=spec, service_annotations=Annotations(name="web", labels=LABELS))
    return list(container_spec(task, "w1").env)


def doubled(times: int) -> str:
    return '{{$a := "x"}}' + "{{$a = print $a $a}}" * times


# Small enough to do no harm to this machine if the limit fails.
ATTACKS = {
    "nested loops": ["{{range $.Service.Labels}}" * 3 + "{{end}}" * 3],
    "doubling": [doubled(24)],
    "squaring": [doubled(12) + "{{$a = join $a $a}}"],
    "escaping": ['{{$a := "x"' + " | json" * 24 + "}}"],
    "long output": [doubled(16) + "{{$a}}" * 100],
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
