"""Of the updates that wait for each other's host ports, only those in a cycle stop early."""

from dataclasses import replace

import pytest
from support.managers.scheduling.outages import OutageRules
from support.managers.scheduling.queries import deploy, running
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.services import update_service
from manager.scheduler import handover
from manager.scheduler.deadlock import first_deadlocked
from swarm.model import EndpointSpec, PortConfig, PublishMode, UpdateState


@pytest.fixture
def world():
    with running_world(nodes=1) as made:
        yield made


def publishing(world, name, ports):
    configs = (
        PortConfig(target_port=port, published_port=port, publish_mode=PublishMode.HOST)
        for port in ports
    )
    return replace(world.spec(name), endpoint=EndpointSpec(ports=tuple(configs)))


@pytest.mark.parametrize(
    ("changes", "cycle"),
    [
        ({"a": ([1, 3], [2]), "b": ([2], [1]), "c": ([4], [3])}, "ab"),
        ({"a": ([4], [3]), "b": ([2], [1]), "c": ([1, 3], [2]), "d": ([5], [4])}, "bc"),
        ({"a": ([1], [2]), "b": ([2], [3]), "c": ([3], [1])}, "abc"),
        ({"a": ([1, 2], [3, 5]), "b": ([3, 4], [1, 6]), "c": ([5, 6], [2, 4])}, "abc"),
    ],
    ids=["bystander", "chain of bystanders", "ring", "each needs both others"],
)
def test_only_members_of_a_cycle_are_deadlocked(world, monkeypatch, changes, cycle):
    for name, (old, _) in changes.items():
        deploy(world, publishing(world, name, old))
    specs = {name: publishing(world, name, new) for name, (_, new) in changes.items()}

    def update_all(tx):
        for name, spec in specs.items():
            update_service(tx, tx.services.require(name), spec)

    with monkeypatch.context() as patch:  # hold the moment at which all of them wait
        patch.setattr(handover.Handover, "_deadlocked", None)
        world.write(update_all)
        world.run(2)
        serving = [task for name in changes for task in running(world, name)]
        view, now = world.store.view, world.now()
        found = [task.service_id for task in serving if first_deadlocked(view, [task], now)]
        assert "".join(found) == cycle
        assert first_deadlocked(view, serving, now).service_id == cycle[0]
    # The simulation's own rule knows only one port for each service.
    monkeypatch.setattr(OutageRules, "_is_in_the_way", lambda _, task: task.service_id in cycle)
    world.restart_duties()
    world.run(60)
    assert {service.update_status.state for service in view.services} == {UpdateState.COMPLETED}
