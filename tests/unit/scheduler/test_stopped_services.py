"""Which services without running tasks give up their DNS names."""

import pytest
from support.managers.scheduling.checks import CONSTRAINTS
from support.managers.scheduling.queries import deploy, end, running

from manager.rpc.service_names import stays_stopped
from swarm.model import TaskState


def is_stopped(world):
    view = world.store.view
    return stays_stopped(view, view.services.require("web"))


@pytest.mark.parametrize("mode", ["replicated", "global"])
@pytest.mark.parametrize(
    ("condition", "state"), [("none", TaskState.FAILED), ("on_failure", TaskState.COMPLETE)]
)
def test_a_service_stops_with_its_last_task_until_an_update(world, mode, condition, state):
    deploy(world, world.spec("web", mode, replicas=2, condition=condition))
    for task in running(world):
        assert not is_stopped(world)
        end(world, task, state)
        world.run(1)
    assert is_stopped(world)
    deploy(world, world.spec("web", mode, replicas=2, condition=condition))
    assert not is_stopped(world)


@pytest.mark.parametrize("behaviour", ["crashes", "rejected"])
def test_a_restarting_service_stops_only_after_its_last_attempt(world, behaviour):
    world.create(world.spec("web", behaviour=behaviour, attempts=2))
    for _ in range(600):
        world.run(0.1)
        assert not is_stopped(world) or world.checker.counts["tasks created"] == 3
    assert is_stopped(world)


@pytest.mark.parametrize(("mode", "stops"), [("global", True), ("replicated", False)])
def test_constraints_that_no_node_meets_stop_only_a_global_service(world, monkeypatch, mode, stops):
    monkeypatch.setitem(CONSTRAINTS, "node.labels.absent==true", lambda _: False)
    deploy(world, world.spec("web", mode, constraints=["node.labels.absent==true"]))
    assert is_stopped(world) is stops
