"""A new service waits for the tasks of a removed one that write to its volumes."""

from dataclasses import replace

import pytest
from google.protobuf import any_pb2
from support.managers.scheduling.queries import deploy, end, reasons, running, tasks
from support.managers.scheduling.services import labelled

from manager.cluster.services import remove_service
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import AGENT_VERSION_LABEL, PROCESS_KIND, RUNTIME_PLUGIN, STICKY_LABEL
from swarm.model import EngineDescription, GenericRuntimeSpec, NodeState, PluginDescription
from swarm.release import version
from swarm.reports.writers import must_stop_first, two_writers
from swarm.settings.local_data import unprotected_data

VOLUME = {"type": "MOUNT_TYPE_VOLUME", "source": "data", "target": "/data"}
BIND = {"type": "MOUNT_TYPE_BIND", "source": "/srv/data", "target": "/data"}
HOST_COMMAND = BIND | {"without_image": True}


def mounting(spec, mount):
    """Give a spec a mount. With the key ``without_image``, it runs a command of the host."""
    mount = dict(mount)
    if mount.pop("without_image", False):
        payload = any_pb2.Any()
        payload.Pack(scheduler_pb2.Process(argv=["app"], mounts=[mount]))
        generic = GenericRuntimeSpec(kind=PROCESS_KIND, payload=payload.SerializeToString())
        return replace(spec, task=replace(spec.task, container=None, generic=generic))
    container = specs_pb2.ContainerSpec(image="app", mounts=[mount]).SerializeToString()
    return replace(spec, task=replace(spec.task, container=container))


def offer_host_commands(tx):
    engine = EngineDescription(
        labels={AGENT_VERSION_LABEL: version()},
        plugins=(
            PluginDescription(type="Network", name="overlay"),
            PluginDescription(type=RUNTIME_PLUGIN, name=PROCESS_KIND),
            PluginDescription(type=RUNTIME_PLUGIN, name="container"),
        ),
    )
    for node in tx.nodes.all():
        tx.update(replace(node, description=replace(node.description, engine=engine)))


def remove_slowly(world, mount):
    """Run and remove a service whose node does not stop its task; return that task."""
    deploy(world, mounting(world.spec("old"), mount))
    (task,) = running(world, "old")
    world.agents.cut_off.add(task.node_id)
    world.write(lambda tx: remove_service(tx, "old"))
    world.run(1)
    return task


@pytest.mark.parametrize(
    ("mount", "mode"), [(VOLUME, "replicated"), (BIND, "global"), (HOST_COMMAND, "replicated")]
)
def test_the_new_task_waits_and_says_why(world, mount, mode):
    world.write(offer_host_commands)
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


@pytest.mark.parametrize("mount", [BIND, HOST_COMMAND])
def test_data_is_protected_with_and_without_an_image(world, mount):
    spec = mounting(world.spec("web", start_first=True), mount)
    assert unprotected_data(spec) == ["/srv/data"]
    assert "can both write to /srv/data" in two_writers(spec)[0].text
    assert must_stop_first(labelled(spec, {STICKY_LABEL: "true"}))
