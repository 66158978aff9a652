"""A stack with a fixed subnet is removed and deployed again while one of its nodes is absent."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, reasons, running

from manager.cluster.networks import create_network, remove_network
from manager.cluster.services import remove_service
from manager.store import vnis_of
from swarm import model
from swarm.model import NodeState


def make_network(world, network_id, subnet="10.54.0.0/28"):
    ipam = model.IPAMOptions(configs=(model.IPAMConfig(subnet=subnet),))
    spec = model.NetworkSpec(annotations=model.Annotations(name=network_id), ipam=ipam)
    world.call(lambda tx: create_network(tx, spec, network_id=network_id))
    return world.store.view.networks.require(network_id)


def on_networks(spec, *network_ids):
    networks = tuple(model.NetworkAttachmentConfig(target=target) for target in network_ids)
    return replace(spec, task=replace(spec.task, networks=networks))


def remove_stack(world):
    world.write(lambda tx: remove_service(tx, "web"))
    world.write(lambda tx: remove_network(tx, "old"))
    world.run(15)


@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.UNKNOWN])
@pytest.mark.parametrize("is_noticed_first", [True, False])
def test_only_the_subnet_of_a_stranded_task_is_reused(world, state, is_noticed_first):
    old = make_network(world, "old")
    make_network(world, "shared", "10.55.0.0/24")
    deploy(world, on_networks(world.spec("web", "global"), "old", "shared"))
    (stranded,) = world.store.view.tasks.by_node("n1")
    world.agents.cut_off.add("n1")
    if not is_noticed_first:
        remove_stack(world)
        assert world.store.view.pools("old")
    world.set_state("n1", state)
    if is_noticed_first:
        remove_stack(world)
    world.restart_duties()
    world.run(1)
    new = make_network(world, "new")
    view = world.store.view
    assert vnis_of(new.driver_state) != vnis_of(old.driver_state)
    assert view.holder(("vni", *vnis_of(old.driver_state))) == "old"
    assert view.tasks.require(stranded.id).networks == stranded.networks[1:]
    deploy(world, on_networks(world.spec("again", "global"), "new", "shared"))
    assert len(running(world, "again")) == 2

    world.reconnect("n1")
    world.run(15)
    assert len(running(world, "again")) == 3
    assert [network.id for network in view.networks] == ["new", "shared"]
    assert stranded.id not in view.tasks


def test_a_new_writer_still_waits_for_the_detached_task_when_its_node_returns(world):
    make_network(world, "old")
    spec = world.spec("web", "global", volume="data")
    deploy(world, on_networks(spec, "old"))
    world.agents.cut_off.add("n1")
    world.set_state("n1", NodeState.DOWN)
    remove_stack(world)
    make_network(world, "new")
    world.set_state("n1", NodeState.READY)
    deploy(world, on_networks(world.spec("again", volume="data"), "new"))
    assert "of the removed service web to stop on n1" in reasons(world, "again")[0]
