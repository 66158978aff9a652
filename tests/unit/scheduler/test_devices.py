"""Where tasks with devices and privileges run."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, load, reasons, running, status

from manager.cluster.devices import check_devices
from manager.cluster.service_spec import check_service_spec
from swarm.contract import AGENT_VERSION_LABEL, RUNTIME_PLUGIN
from swarm.errors import InvalidArgumentError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import EngineDescription, GenericRuntimeSpec, PluginDescription
from swarm.release import version
from swarm.settings.devices import DEVICES, PRIVILEGED

CURRENT = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
FUSE = {DEVICES: "/dev/fuse"}


def describe(world, node_id, labels):
    images = PluginDescription(type=RUNTIME_PLUGIN, name="container")
    overlay = PluginDescription(type="Network", name="overlay")
    engine = EngineDescription(labels=labels, plugins=(images, overlay))
    world.edit_node(
        node_id, lambda n: replace(n, description=replace(n.description, engine=engine))
    )


def labelled(spec, labels):
    labels = {**spec.annotations.labels, **labels}
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def test_only_a_node_that_offers_everything_is_suitable(world):
    both = {**FUSE, PRIVILEGED: "true"}
    describe(world, "n1", both)  # an engine's own labels
    describe(world, "n2", both)
    describe(world, "n3", CURRENT | FUSE)
    deploy(world, labelled(world.spec("web", replicas=2), both))
    for reason in ("runs a Docker engine", "set allow-privileged"):
        assert reason in reasons(world)[0]
    describe(world, "n3", CURRENT | both | {DEVICES: "/dev/fuse2"})
    world.run(2)
    assert "does not offer device /dev/fuse:" in reasons(world)[0]
    describe(world, "n3", CURRENT | both)
    world.run(5)
    assert load(world) == {"n3": 2}


@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_a_task_follows_its_device(world, mode):
    describe(world, "n1", CURRENT | FUSE)
    deploy(world, labelled(world.spec("web", mode), FUSE))
    assert load(world) == {"n1": 1}
    describe(world, "n1", CURRENT)
    world.run(30)
    assert not running(world)
    assert reasons(world)
    describe(world, "n2", CURRENT | FUSE)
    world.run(30)
    assert load(world) == {"n2": 1}


def test_a_change_of_the_labels_is_an_update(world):
    describe(world, "n2", CURRENT | FUSE)
    spec = world.spec("web")
    deploy(world, spec)
    before = running(world)
    deploy(world, labelled(spec, {PRIVILEGED: "false", DEVICES: ""}))
    assert running(world) == before
    deploy(world, labelled(spec, FUSE))
    world.run(60)
    (task,) = running(world)
    assert (task.node_id, task.service_annotations.labels[DEVICES]) == ("n2", "/dev/fuse")
    assert status(world) == "completed"


def test_managers_refuse_what_cannot_run(world):
    spec = world.spec("web")
    with pytest.raises(InvalidArgumentError, match="true or false"):
        check_service_spec(labelled(spec, {PRIVILEGED: "maybe"}))
    process = replace(spec.task, container=None, generic=GenericRuntimeSpec(kind="other"))
    with pytest.raises(InvalidArgumentError, match="needs a service with an image"):
        check_devices(labelled(replace(spec, task=process), FUSE))
