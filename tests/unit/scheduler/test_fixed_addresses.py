"""Slots with fixed addresses through updates, restarts, lost nodes and scaling."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, end, running, seconds_until, status, tasks
from support.managers.scheduling.services import scaled

from manager.cluster.networks import allocate_network
from swarm import model

FIXED = {slot: f"10.1.0.1{slot}/24" for slot in (1, 2, 3)}


def spec(world, **settings):
    base = world.spec("web", replicas=3, **settings)
    labels = {f"overswarm.address.{slot}": text[:-3] for slot, text in FIXED.items()}
    return replace(
        base,
        annotations=replace(base.annotations, labels=labels),
        task=replace(base.task, networks=(model.NetworkAttachmentConfig(target="blue"),)),
    )


def addresses(world):
    serving = (task for task in running(world) if task.desired_state is model.TaskState.RUNNING)
    return {task.slot: task.networks[0].addresses[0] for task in serving}


@pytest.fixture(autouse=True)
def deployed(world):
    ipam = model.IPAMOptions(configs=(model.IPAMConfig(subnet="10.1.0.0/24"),))
    network = model.Network(id="blue", spec=model.NetworkSpec(ipam=ipam))
    world.write(lambda tx: tx.create(allocate_network(tx, network)))
    deploy(world, spec(world))
    assert addresses(world) == FIXED


@pytest.mark.parametrize(
    ("settings", "outcome"),
    [({}, "completed"), ({"behaviour": "crashes", "action": "rollback"}, "rollback_completed")],
)
def test_an_update_hands_each_address_over_without_a_refusal(world, settings, outcome):
    world.update("web", lambda _: spec(world, **settings))

    def is_over():
        assert not [task for task in tasks(world) if "in use" in task.status.err]
        return status(world) == outcome

    seconds_until(world, is_over)
    assert addresses(world) == FIXED


def test_a_restarted_task_has_the_address_again(world):
    old = running(world)[0]
    end(world, old)
    seconds_until(world, lambda: old not in running(world) and addresses(world) == FIXED)


def test_the_address_of_a_lost_node_moves(world):
    old = running(world)[0]
    world.cut_off(old.node_id)
    seconds_until(world, lambda: len(running(world)) == 4)
    assert addresses(world) == FIXED
    world.reconnect(old.node_id)
    seconds_until(world, lambda: len(running(world)) == 3)
    assert addresses(world) == FIXED


def test_scaling_removes_the_highest_slots_even_if_a_lower_one_is_down(world):
    end(world, running(world)[0])
    world.update("web", lambda old: scaled(old, 2))
    seconds_until(world, lambda: addresses(world) == {1: FIXED[1], 2: FIXED[2]})
    world.update("web", lambda old: scaled(old, 4))
    seconds_until(world, lambda: len(addresses(world)) == 4)
    assert addresses(world).items() > FIXED.items()
