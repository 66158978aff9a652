"""A new service waits for the tasks of a removed one that write to its volumes."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, end, reasons, running, tasks

from manager.cluster.services import remove_service
from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import NodeState

VOLUME = {"type": "MOUNT_TYPE_VOLUME", "source": "data", "target": "/data"}
BIND = {"type": "MOUNT_TYPE_BIND", "source": "/srv/data", "target": "/data"}


def mounting(spec, mount):
    container = specs_pb2.ContainerSpec(image="app", mounts=[mount]).SerializeToString()
    return replace(spec, task=replace(spec.task, container=container))


def remove_slowly(world, mount):
    """Run and remove a service whose node does not stop its task; return that task."""
    deploy(world, mounting(world.spec("old"), mount))
    (task,) = running(world, "old")
    world.agents.cut_off.add(task.node_id)
    world.write(lambda tx: remove_service(tx, "old"))
    world.run(1)
    return task


@pytest.mark.parametrize(("mount", "mode"), [(VOLUME, "replicated"), (BIND, "global")])
def test_the_new_task_waits_and_says_why(world, mount, mode):
    old = remove_slowly(world, mount)
    deploy(world, mounting(world.spec("web", mode), mount))
    world.restart_duties()
    world.run(60)
    assert not running(world)
    assert set(reasons(world)) == {
        (
            f"waiting for task {old.id} of the removed service old to stop on {old.node_id},"
            f" because it writes to {mount['source']}"
        )
    }
    world.reconnect(old.node_id)
    world.run(5)
    assert running(world) == tasks(world)


def test_it_does_not_wait_for_a_node_that_is_down(world):
    old = remove_slowly(world, VOLUME)
    deploy(world, mounting(world.spec("web"), VOLUME))
    world.set_state(old.node_id, NodeState.DOWN)
    world.run(2)
    assert running(world)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({}, {"source": "other"}),
        ({}, {"read_only": True}),
        ({"read_only": True}, {}),
        ({"source": ""}, {"source": ""}),
    ],
)
def test_only_two_writers_of_one_source_conflict(world, old, new):
    remove_slowly(world, VOLUME | old)
    deploy(world, mounting(world.spec("web"), VOLUME | new))
    assert tasks(world)
    assert not reasons(world)


def test_a_service_that_ran_beside_the_removed_one_is_restarted(world):
    deploy(world, mounting(world.spec("web"), VOLUME))
    remove_slowly(world, VOLUME)
    end(world, *running(world))
    world.run(2)
    assert len(tasks(world)) == 2
    assert not reasons(world)
