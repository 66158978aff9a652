"""What a standalone container's attachment needs of its node."""

import pytest

from manager.cluster.networks import create_network
from manager.cluster.tasks import attach_container, delete_task
from swarm import model
from swarm.contract import AGENT_VERSION_LABEL
from swarm.release import version


def prepare(replicas, *, is_docker=False, availability=model.NodeAvailability.ACTIVE):
    subnets = (model.IPAMConfig(subnet="10.61.0.0/24"), model.IPAMConfig(subnet="fd61::/120"))
    spec = model.NetworkSpec(
        annotations=model.Annotations(name="blue"),
        attachable=True,
        ipv6_enabled=True,
        ipam=model.IPAMOptions(configs=subnets),
    )
    engine = model.EngineDescription(
        labels={} if is_docker else {AGENT_VERSION_LABEL: version()},
        plugins=(model.PluginDescription(type="Network", name="overlay"),),
    )
    node = model.Node(
        id="n",
        spec=model.NodeSpec(availability=availability),
        description=model.NodeDescription(engine=engine),
    )
    replicas.transact(lambda tx: (create_network(tx, spec, network_id="blue"), tx.create(node)))


def attach(replicas, name, *addresses):
    config = model.NetworkAttachmentConfig(target="blue", addresses=addresses)
    return replicas.transact(
        lambda tx: attach_container(tx, config, node_id="n", container_id=name, task_id=name)
    )


@pytest.mark.parametrize(
    ("is_docker", "own"), [(False, ()), (True, ("10.61.0.254/24", "fd61::ff/120"))]
)
def test_a_node_leaves_the_first_addresses_to_containers(replicas, is_docker, own):
    prepare(replicas, is_docker=is_docker)
    tasks = [attach(replicas, f"c{n}", f"10.61.0.{n}", f"fd61::{n}") for n in (2, 3, 4)]
    tasks.append(attach(replicas, "automatic"))
    assert tasks[-1].networks[0].addresses == ("10.61.0.5/24", "fd61::5/120")
    assert [each.addresses for each in replicas.view.nodes.require("n").attachments] == [own]
    replicas.transact(lambda tx: [delete_task(tx, task) for task in tasks])
    assert not replicas.view.nodes.require("n").attachments
    replicas.check()


@pytest.mark.parametrize("availability", model.NodeAvailability)
def test_availability_concerns_only_services(replicas, availability):
    prepare(replicas, availability=availability)
    assert attach(replicas, "c").networks[0].addresses
