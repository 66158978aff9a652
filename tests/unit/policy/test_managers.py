"""What managers accept, where they place tasks under a policy, and what they tell each node."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, load, reasons, running
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.networks import create_network
from manager.cluster.placement import place_tasks
from manager.cluster.policy import check_service_policy, set_policy
from manager.cluster.services import remove_service
from manager.cluster.tasks import attach_container
from manager.rpc.policies import PolicyFeed
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import InvalidArgumentError, SwarmError
from swarm.features import FEATURES_LABEL, SUPPORTED
from swarm.model import (
    Annotations,
    Driver,
    EngineDescription,
    Network,
    NetworkAttachmentConfig,
    NetworkSpec,
    PluginDescription,
    ServiceSpec,
)
from swarm.release import version
from swarm.scheduler.model import TaskPlacement
from swarm.settings.policy import ALLOW, OUTBOUND, label_digest

PLUGINS = (
    PluginDescription(type="Network", name="overlay"),
    PluginDescription(type="Runtime", name="container"),
)
ENGINES = {
    "n1": {AGENT_VERSION_LABEL: version(), FEATURES_LABEL: SUPPORTED},
    "n2": {},
    "n3": {},
}


@pytest.fixture
def world():
    """One of our nodes, two Docker engines, and the open network ``net``."""
    with running_world() as world:
        for node_id, labels in ENGINES.items():
            engine = EngineDescription(labels=labels, plugins=PLUGINS)
            world.edit_node(
                node_id,
                lambda n, e=engine: replace(n, description=replace(n.description, engine=e)),
            )
        spec = NetworkSpec(annotations=Annotations(name="net"), attachable=True)
        write(world, lambda tx: create_network(tx, spec, network_id="netid"))
        yield world


def write(world, build):
    """Run a transaction, and return its result or its error."""
    outcome = []

    def attempt(tx):
        try:
            with tx.part():
                outcome.append(build(tx))
        except SwarmError as error:
            outcome.append(error)

    world.write(attempt)
    world.run(2)
    return outcome[-1]


def set_mode(world, mode, **targets):
    return write(world, lambda tx: set_policy(tx, "netid", mode, targets))


def on_net(spec, **labels):
    task = replace(spec.task, networks=(NetworkAttachmentConfig(target="netid"),))
    return replace(spec, task=task, annotations=replace(spec.annotations, labels=labels))


def test_only_nodes_that_can_enforce_get_tasks(world):
    set_mode(world, "enforce")
    deploy(world, on_net(world.spec("web", replicas=3)))
    assert load(world) == {"n1": 3}
    placement = TaskPlacement(service_id="web", node_id="n3", slot=9)
    (refusal,) = write(world, lambda tx: place_tasks(tx, [placement], ["t"]))
    assert "runs a Docker engine, which cannot enforce the policy of network net" in refusal.message


def test_a_task_says_why_it_waits_and_starts_when_the_network_stops_enforcing(world):
    set_mode(world, "enforce")
    world.set_label("n1", "no")
    deploy(world, on_net(world.spec("web", constraints=["node.labels.ok==yes"])))
    assert "it runs a Docker engine, which cannot enforce the policy" in reasons(world)[0]
    set_mode(world, "audit")
    assert len(running(world)) == 1


def test_standalone_containers_of_such_nodes_are_refused(world):
    set_mode(world, "enforce")
    config = NetworkAttachmentConfig(target="net")
    error = write(
        world, lambda tx: attach_container(tx, config, node_id="n2", container_id="c", task_id="t")
    )
    assert "runs a Docker engine, which cannot enforce the policy of network net" in str(error)


def test_a_network_with_containers_on_such_nodes_can_only_audit(world):
    deploy(world, on_net(world.spec("web", replicas=3)))
    assert isinstance(set_mode(world, "audit"), Network)
    assert "(n2 runs a Docker engine, n3 runs a Docker engine)" in str(set_mode(world, "enforce"))


def test_rules_change_without_new_tasks_except_for_the_first_outbound_rule(world):
    spec = world.spec("web", replicas=3)
    deploy(world, on_net(spec))
    before = running(world)
    deploy(world, on_net(spec, **{ALLOW: "80 from any"}))
    assert running(world) == before
    deploy(world, on_net(spec, **{OUTBOUND: "none"}))
    world.run(60)
    assert load(world) == {"n1": 3}
    assert not {task.id for task in before} & {task.id for task in running(world)}
    before = running(world)
    for labels in ({OUTBOUND: "443 to any"}, {}):
        deploy(world, on_net(spec, **labels))
        assert running(world) == before


def test_invalid_settings_of_a_network_change_nothing(world):
    assert "must be open, audit or enforce" in str(set_mode(world, "on"))
    assert "invalid rule" in str(set_mode(world, "audit", db="api"))
    assert "has no rules for 'db'" in str(set_mode(world, "audit", db=""))
    many = {f"c{n}": "none" for n in range(257)}
    assert "at most 256 labels" in str(set_mode(world, "", **many))
    assert not world.store.view.networks.require("netid").spec.annotations.labels


def test_rules_that_could_have_no_effect_are_refused():
    limited = ServiceSpec(annotations=Annotations(labels={OUTBOUND: "none"}))
    host = Network(id="h", spec=NetworkSpec(driver_config=Driver(name="host")))
    for networks in ([], [host], [Network(id="o"), host]):
        with pytest.raises(InvalidArgumentError, match="on overlay networks only"):
            check_service_policy(limited, networks)


def test_a_node_is_sent_what_changes_on_its_own_networks(world):
    world.set_label("n2", "no")
    world.set_label("n3", "no")
    spec = world.spec("web", constraints=["node.labels.ok==yes"])
    deploy(world, on_net(spec, password="hush", **{ALLOW: "80 from any"}))
    feed = PolicyFeed("n1")

    def sent():
        message = feed.update(world.store.view, ["web"])
        assert message is None or b"hush" not in message.SerializeToString()
        return message and message.networks[0]

    assert PolicyFeed("n2").update(world.store.view) is None
    assert not sent().services["web"].label_digests
    assert sent() is None
    set_mode(world, "enforce", db="22 from web")
    network = sent()
    assert (network.mode, network.complete, network.targets) == (
        "enforce",
        True,
        {"db": "22 from web"},
    )
    assert label_digest("password", "hush") in network.services["web"].label_digests
    deploy(world, on_net(spec, **{ALLOW: "81 from any"}))
    assert sent().services["web"].allow == "81 from any"
    world.write(lambda tx: remove_service(tx, "web"))
    world.run(0.001)
    assert sent().removed_service_ids == ["web"]
