"""A daemon is stopped: the real dispatcher and scheduler in virtual time."""

from dataclasses import replace

import pytest
from support.managers.scheduling.dispatched import DispatchedSwarm
from support.managers.scheduling.queries import deploy, running, seconds_until, status
from support.managers.scheduling.services import scaled
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.networks import create_network
from manager.cluster.service_status import count_tasks, desired_state_for_clients
from manager.cluster.tasks import attach_container
from swarm import model
from swarm.model import NodeState, TaskState
from swarm.presence import Presence, presence_of


def on(network):
    return model.NetworkAttachmentConfig(target=network)


def add_network(world, name):
    spec = model.NetworkSpec(annotations=model.Annotations(name=name), attachable=True)
    world.call(lambda tx: create_network(tx, spec, network_id=name))


@pytest.fixture
def swarm():
    """``web`` runs on every node, and the daemon of n5 has been stopped for a minute."""
    with running_world(nodes=5) as world:
        add_network(world, "blue")
        add_network(world, "green")
        made = DispatchedSwarm(world, networks=(on("blue"),))
        deploy(world, world.spec("agent", "global"))
        made.stop_daemon("n5")
        world.run(60)
        assert presence(made) is Presence.STOPPED
        yield made
        made.resign()


def node(swarm):
    return swarm.world.store.view.nodes.require("n5")


def presence(swarm):
    return presence_of(node(swarm))


def seconds_until_down(swarm):
    return seconds_until(swarm.world, lambda: node(swarm).status.state is NodeState.DOWN)


def run_container(swarm, network):
    ids = {"node_id": "n1", "container_id": "c", "task_id": "t"}
    swarm.world.call(lambda tx: attach_container(tx, on(network), **ids))


def test_the_grace_period_has_a_limit(swarm):
    assert 250 < seconds_until_down(swarm) < 260
    assert node(swarm).status.message.endswith("its grace period is over")


def test_a_daemon_that_returns_keeps_its_tasks(swarm):
    run_container(swarm, "green")  # none of its tasks is on this network
    swarm.world.run(200)
    swarm.connect("n5")
    swarm.world.run(200)
    assert (presence(swarm), swarm.replaced()) == (Presence.CONNECTED, 0)


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_it_ends_when_the_host_dies(swarm, has_new_leader):
    if has_new_leader:
        swarm.resign()
        swarm.lead()
        swarm.world.run(60)
    swarm.unreachable.add("n5")
    assert 12 < seconds_until_down(swarm) < 18
    assert node(swarm).status.message.endswith("no other node reaches its host")
    swarm.world.run(5)
    assert swarm.replaced() == 1


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (lambda swarm: run_container(swarm, "blue"), "new clients cannot reach its tasks"),
        (lambda swarm: swarm.world.update("web", lambda spec: scaled(spec, 6)), "new clients"),
        (lambda swarm: swarm.world.agents.end(container_on(swarm, "n1")), "that have ended"),
        (lambda swarm: swarm.world.remove("agent"), "a task of agent has to stop"),
        (lambda swarm: swarm.drain("n5"), "drained"),
    ],
)
def test_it_ends_when_the_node_is_needed(swarm, event, reason):
    event(swarm)
    assert seconds_until_down(swarm) < 5
    assert reason in node(swarm).status.message


def container_on(swarm, node_id):
    (task,) = [task for task in running(swarm.world) if task.node_id == node_id]
    return swarm.world.agents.containers[task.id]


def test_an_update_of_a_replicated_service_goes_on(swarm):
    spec = swarm.world.spec("web", replicas=5)
    deploy(swarm.world, replace(spec, task=replace(spec.task, networks=(on("blue"),))))
    assert seconds_until(swarm.world, lambda: status(swarm.world) == "completed") < 60


def test_a_global_update_waits_for_the_node_and_names_it(swarm):
    world = swarm.world
    deploy(world, world.spec("agent", "global"))
    world.run(100)
    message = world.store.view.services.require("agent").update_status.message
    assert message.startswith("update in progress; waiting for node n5: its daemon is stopped")
    swarm.connect("n5")
    world.run(30)
    service = world.store.view.services.require("agent")
    assert service.update_status.message == "update completed"
    assert [task.spec for task in running(world, "agent")] == [service.spec.task] * 5


def test_a_global_update_names_the_node_that_it_leaves_out(swarm):
    swarm.unreachable.add("n5")
    deploy(swarm.world, swarm.world.spec("agent", "global"))
    swarm.world.run(100)
    message = swarm.world.store.view.services.require("agent").update_status.message
    assert message.startswith("update completed without node n5, which is down")


def test_clients_skip_a_kept_task_while_its_node_is_down(swarm):
    view = swarm.world.store.view
    (kept,) = [task for task in running(swarm.world, "agent") if task.node_id == "n5"]

    def shown():
        task = view.tasks.require(kept.id)
        return desired_state_for_clients(view, task), count_tasks(view, "agent").running

    assert shown() == (TaskState.RUNNING, 5)
    swarm.unreachable.add("n5")
    swarm.world.run(60)
    assert shown() == (TaskState.SHUTDOWN, 4)
    swarm.connect("n5")
    swarm.world.run(5)
    assert shown() == (TaskState.RUNNING, 5)
