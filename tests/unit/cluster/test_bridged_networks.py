"""What managers accept on a bridged network, and which nodes get its containers."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, load
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.networks import create_network
from manager.cluster.policy import set_policy
from swarm.contract import AGENT_VERSION_LABEL
from swarm.contract import LAYER2_OPTION as L2
from swarm.errors import InvalidArgumentError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import (
    Annotations,
    Driver,
    EngineDescription,
    NetworkAttachmentConfig,
    NetworkSpec,
    PluginDescription,
)
from swarm.release import version

CURRENT = {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED}
PLUGINS = (
    PluginDescription(type="Network", name="overlay"),
    PluginDescription(type="Runtime", name="container"),
)


def create(tx, options=(), labels=(), **more):
    spec = NetworkSpec(
        annotations=Annotations(name="lan", labels=dict(labels)),
        driver_config=Driver(name="overlay", options={L2: "true", **dict(options)}),
        **more,
    )
    return create_network(tx, spec, network_id="lanid")


def stored(replicas, **settings):
    created = []
    replicas.transact(lambda tx: created.append(create(tx, **settings)))
    return created[-1]


@pytest.mark.parametrize("value", ["", "true", "On", "y", "1"])
def test_nodes_get_the_spelling_that_older_ones_refuse(replicas, value):
    network = stored(replicas, options={L2: value, "overswarm.multicast.rate": "5"})
    assert network.driver_state.options[L2] == "true"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"options": {L2: "maybe"}}, "must be true or false"),
        ({"options": {"overswarm.multicast": "swarm"}}, "multicast is only for routed networks"),
        ({"options": {"overswarm.floating": "10.5.0.9"}}, "can take any free address"),
        ({"options": {"overswarm.routes": "::/0 via a"}}, "with 'ip route'"),
        ({"labels": {"overswarm.policy": "audit"}}, "cannot have a policy"),
        ({"labels": {"overswarm.allow.db": "80 from any"}}, "cannot have a policy"),
        ({"ingress": True}, "ingress network cannot be bridged"),
    ],
)
def test_what_needs_a_router_is_refused(replicas, settings, message):
    with pytest.raises(InvalidArgumentError, match=message):
        stored(replicas, **settings)


@pytest.mark.parametrize(("mode", "targets"), [("enforce", {}), ("", {"db": "80 from any"})])
def test_a_policy_cannot_be_added_later(replicas, mode, targets):
    stored(replicas)
    with pytest.raises(InvalidArgumentError, match="cannot have a policy"):
        replicas.transact(lambda tx: set_policy(tx, "lanid", mode, targets))


def test_tasks_go_to_our_nodes_and_docker_engines():
    with running_world() as world:
        for node_id, labels in {"n1": CURRENT, "n2": CURRENT, "n3": {}}.items():
            engine = EngineDescription(labels=labels, plugins=PLUGINS)
            world.edit_node(
                node_id,
                lambda n, e=engine: replace(n, description=replace(n.description, engine=e)),
            )
        world.write(create)
        world.run(2)
        spec = world.spec("web", replicas=3)
        task = replace(spec.task, networks=(NetworkAttachmentConfig(target="lanid"),))
        deploy(world, replace(spec, task=task))
        assert load(world) == {"n1": 1, "n2": 1, "n3": 1}
