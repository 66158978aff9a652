"""A scheduler chooses the names of tasks, but cannot capture an outside name with one."""

import pytest

from agent.tasks.names import container_name
from swarm.model import Annotations, Task


def named(name):
    return container_name(Task(id="t1", annotations=Annotations(name=name)))


@pytest.mark.parametrize(
    "name",
    ["api.example.com", "api.Example.ORG.", "api.io", "api.co.za", "api.xn--p1ai", "api.a.LAN"],
)
def test_a_domain_name_gets_the_id_of_the_task(name):
    assert named(name) == f"{name.rstrip('.')}.t1"


@pytest.mark.parametrize("name", ["api.1.t1", "api.1", "api.first", "api.2.canary", "app"])
def test_other_names_stay(name):
    assert named(name) == name
