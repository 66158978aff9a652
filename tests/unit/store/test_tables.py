"""Tables and their indexes, compared with a search through all objects."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.store.tables import NetworkTable, TaskTable
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.model import Annotations, Network, NetworkAttachment, NetworkSpec, Task

IDS = st.sampled_from([f"t{number}" for number in range(6)])
NAMES = st.sampled_from("xyz")
TASKS = st.builds(
    lambda task_id, node, service, name, networks: Task(
        id=task_id,
        annotations=Annotations(name=name),
        node_id=node,
        service_id=service,
        networks=tuple(NetworkAttachment(network=Network(id=each)) for each in networks),
    ),
    IDS,
    NAMES,
    NAMES,
    st.sampled_from(["", "x", "X", "xy", "y"]),
    st.lists(NAMES, max_size=2, unique=True),
)


@given(st.lists(TASKS | IDS, max_size=40))
def test_indexes_follow_every_change(steps: list[Task | str]) -> None:
    """A task is created or replaced, an id deletes it."""
    table, expected = TaskTable(), dict[str, Task]()
    for step in steps:
        task_id = step if isinstance(step, str) else step.id
        new = None if isinstance(step, str) else step
        old = expected.pop(task_id, None)
        if old or new:
            table.replace(old, new)
        if new:
            expected[task_id] = new
        tasks = tuple(task for _, task in sorted(expected.items()))
        assert table.all() == tasks
        for text in ("", "t", "t1", "t12"):
            assert table.with_id_prefix([text]) == tuple(t for t in tasks if t.id.startswith(text))
        for name in "xyz":
            similar = tuple(t for t in tasks if t.annotations.name.startswith(name))
            assert table.with_name_prefix([name]) == similar
            assert table.named([name]) == tuple(t for t in tasks if t.annotations.name == name)
            on_network = [t for t in tasks if name in {each.network.id for each in t.networks}]
            assert table.by_node(name) == tuple(t for t in tasks if t.node_id == name)
            assert table.by_service(name) == tuple(t for t in tasks if t.service_id == name)
            assert table.by_network(name) == tuple(on_network)
            assert table.count_on_node("x", name) == sum(t.node_id == "x" for t in on_network)


def test_users_name_a_network_by_id_name_or_start_of_its_id() -> None:
    table = NetworkTable()
    for network_id, name in (("abc", "Web"), ("abx", "db"), ("web", "x")):
        spec = NetworkSpec(annotations=Annotations(name=name))
        table.replace(None, Network(id=network_id, spec=spec))
    assert [table.resolve(each).id for each in ("web", "WEB", "DB", "abc", "w")] == [
        *("web", "abc", "abx", "abc", "web")
    ]
    with pytest.raises(InvalidArgumentError, match=r"network ab is ambiguous \(2 matches found\)"):
        table.resolve("ab")
    for missing in ("", "y"):
        with pytest.raises(NotFoundError):
            table.resolve(missing)
