"""When ``swarm compose stop`` and ``down`` take a task for ended."""

from __future__ import annotations

import pytest

from swarm.model import Node, NodeState, NodeStatus, Task, TaskState, TaskStatus
from swarmctl.cli.deploy import stopping


class Listings:
    """The tasks and nodes that a manager lists for a service with one task."""

    def __init__(self, state, node_state):
        self.stored = [Task(id="t", service_id="s", node_id="w1", status=TaskStatus(state=state))]
        self._nodes = [Node(id="w1", status=NodeStatus(state=node_state))] if node_state else []

    def tasks(self, *, service_ids):
        return [task for task in self.stored if task.service_id in service_ids]

    def nodes(self):
        return self._nodes


@pytest.mark.parametrize("removes", [False, True])
@pytest.mark.parametrize(
    ("state", "node_state", "has_ended"),
    [
        (TaskState.SHUTDOWN, NodeState.DOWN, True),
        (TaskState.RUNNING, NodeState.DOWN, False),
        (TaskState.RUNNING, NodeState.DISCONNECTED, False),
        (TaskState.ORPHANED, NodeState.DOWN, False),
        (TaskState.ORPHANED, NodeState.READY, True),
        (TaskState.ORPHANED, None, True),
    ],
)
def test_a_task_on_an_absent_node_needs_a_confirmed_end(
    monkeypatch, removes, state, node_state, has_ended
):
    monkeypatch.setattr(stopping, "ABSENCE_SECONDS", 0)
    listings = Listings(state, node_state)

    def order(service_id):
        if removes and state > TaskState.RUNNING:
            listings.stored.clear()

    problems = stopping.Stopper(listings, {"db": ["s"]}, {"db": {}}, order, "stopped").run(5)
    expected = [] if has_ended else ["db may still be running on w1"]
    assert [line.partition(",")[0] for line in problems] == expected
