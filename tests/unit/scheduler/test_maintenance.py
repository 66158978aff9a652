"""Drains that respect ``start-first``, and rebalancing."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import (
    deploy,
    end,
    load,
    reasons,
    running,
    seconds_until,
    status,
    tasks,
)
from support.managers.scheduling.services import labelled, scaled

from manager.cluster.services import roll_back_service
from manager.scheduler import rebalance
from manager.scheduler.drain import rehearse_drain
from manager.scheduler.rebalance import plan_moves
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.identity.ids import new_id
from swarm.model import NodeAvailability, TaskState


def crowd(world, spec):
    """Run all tasks on n1, and then offer the other nodes."""
    for availability in (NodeAvailability.PAUSE, NodeAvailability.ACTIVE):
        for node_id in ("n2", "n3"):
            world.set_availability(node_id, availability)
        deploy(world, spec)


def moves(world):
    view = world.store.view
    planned = plan_moves(view, view.services.require("web"), world.now())
    return [(move.task.slot, move.node_id) for move in planned]


def test_a_drained_task_runs_until_its_replacement_does(world):
    deploy(world, world.spec("web", start_first=True))
    (old,) = running(world)
    world.change_leader()
    world.set_availability(old.node_id, NodeAvailability.DRAIN)
    seconds_until(
        world, lambda: world.store.view.tasks.require(old.id).desired_state > TaskState.RUNNING
    )
    assert len(running(world)) == 2
    world.run(5)
    assert (len(tasks(world)), load(world)) == (2, {"n2": 1})


def test_a_drain_ends_if_no_other_node_is_suitable(world):
    world.set_label("n2", "no")
    world.set_label("n3", "no")
    deploy(world, world.spec("web", constraints=["node.labels.ok==yes"], start_first=True))
    world.set_availability("n1", NodeAvailability.DRAIN)
    world.run(5)
    assert not running(world)
    assert reasons(world)


@pytest.mark.parametrize("start_first", [False, True])
def test_a_rebalance_moves_few_tasks_at_the_pace_of_an_update(world, start_first):
    crowd(world, world.spec("web", replicas=4, update_delay=20, start_first=start_first))
    assert moves(world) == [(4, "n2"), (3, "n3")]
    world.rebalance("web")
    world.run(10)
    assert load(world) == {"n1": 3, "n3": 1}
    with pytest.raises(PreconditionError, match="in progress"):
        moves(world)
    world.change_leader()
    seconds_until(world, lambda: status(world) == "completed")
    assert (load(world), len(tasks(world)), moves(world)) == ({"n1": 2, "n2": 1, "n3": 1}, 6, [])


def test_an_update_takes_over_moves_that_are_under_way(world):
    crowd(world, world.spec("web", replicas=4, parallelism=2, start_first=True))
    world.agents.cut_off.update({"n2", "n3"})
    world.rebalance("web")
    world.run(1)
    deploy(world, world.spec("web", replicas=4, update_delay=20))
    assert sum(task.spec.force_update == 0 for task in running(world)) == 4
    world.reconnect("n2")
    world.reconnect("n3")
    world.run(5)
    assert sum(task.spec.force_update == 0 for task in running(world)) == 3


def test_a_failure_pauses_a_rebalance_and_rolls_nothing_back(world):
    spec = world.spec("web", action="rollback", update_delay=20)
    crowd(world, spec)
    crowd(world, scaled(spec, 3))
    world.rebalance("web")
    seconds_until(world, lambda: load(world) == {"n1": 2, "n3": 1})
    end(world, running(world)[-1])
    world.run(60)
    service = world.store.view.services.require("web")
    assert service.update_status.message.startswith("rebalance paused due to failure")
    assert (service.spec, load(world)["n1"]) == (scaled(spec, 3), 2)
    assert len(moves(world)) == 1


@pytest.mark.parametrize("change", [{"rebalance": False}, {"message": "reworded"}])
def test_a_rebalance_is_known_by_its_field_or_by_the_message_of_release_0_9(world, change):
    crowd(world, world.spec("web", replicas=3))
    world.rebalance("web")
    world.run(0.1)

    def rewrite(tx):
        service = tx.services.require("web")
        tx.update(replace(service, update_status=replace(service.update_status, **change)))

    world.call(rewrite)
    world.run(20)
    assert world.store.view.services.require("web").update_status.message == "rebalance completed"


def test_preferences_and_the_limit(world, monkeypatch):
    world.set_label("n3", "no")
    preference = {"spread": {"spread_descriptor": "node.labels.ok"}}
    placement = specs_pb2.Placement(preferences=[preference]).SerializeToString()
    spec = world.spec("web", replicas=4)
    crowd(world, replace(spec, task=replace(spec.task, placement=placement)))
    assert sorted(node_id for _, node_id in moves(world)) == ["n2", "n3", "n3"]
    monkeypatch.setattr(rebalance, "MAX_MOVES", 2)
    assert len(moves(world)) == 2


def test_a_rebalance_never_leaves_data_behind(world):
    spec = world.spec("web", replicas=2, volume="data")
    for labels in {}, {STICKY_LABEL: "true"}:
        crowd(world, labelled(spec, labels))
        with pytest.raises(PreconditionError, match="it is sticky"):
            moves(world)
    deploy(world, labelled(spec, {STICKY_LABEL: "false"}))
    assert moves(world) == [(2, "n2")]


def test_a_rebalance_never_leaves_a_bind_mount_behind(world):
    mount = {"type": "MOUNT_TYPE_BIND", "source": "/srv/db", "target": "/data"}
    container = specs_pb2.ContainerSpec(image="app", mounts=[mount]).SerializeToString()
    spec = world.spec("web", replicas=2)
    crowd(world, replace(spec, task=replace(spec.task, container=container)))
    with pytest.raises(PreconditionError, match="would leave /srv/db behind"):
        moves(world)


def test_a_rehearsal_predicts_a_drain_and_changes_nothing(world):
    for node_id in ("n2", "n3"):
        world.set_availability(node_id, NodeAvailability.PAUSE)
    sticky = {"overswarm.sticky": "true"}
    for spec in (
        world.spec("web", start_first=True),
        world.spec("files", volume="uploads"),
        world.spec("agent", "global"),
        world.spec("once", condition="none"),
        world.spec("pinned", constraints=["node.ip!=192.0.2.2"]),
        labelled(world.spec("db"), sticky),
        labelled(world.spec("dump", "job"), sticky | {"overswarm.schedule": "*/5 * * * *"}),
    ):
        deploy(world, spec)
    world.run(100)
    world.set_availability("n2", NodeAvailability.ACTIVE)
    world.run(2)
    before = world.store.snapshot()
    effects, outages = rehearse_drain(world.store.view, "n1", world.now(), new_id)
    assert world.store.snapshot() == before
    world.set_availability("n1", NodeAvailability.DRAIN)
    world.run(5)
    assert outages == ["db", "files", "once", "pinned"]
    assert effects == [
        ("agent", "stop", "the service is global", ""),
        ("db.1", "wait", "its data is on this node", ""),
        ("dump.0", "wait", "its next run needs this node's data", ""),
        ("files.1", "wait", "its data is on this node", ""),
        ("once.1", "stop", "its restart policy allows no replacement", ""),
        ("pinned.1", "wait", reasons(world, "pinned")[0], ""),
        ("web.1", "move", "", running(world)[0].node_id),
    ]


def test_a_rollback_during_a_drain_waits_for_the_task_that_it_starts(world):
    deploy(world, world.spec("web", start_first=True))
    deploy(world, world.spec("web", start_first=True, behaviour="rejected"))
    world.set_availability("n1", NodeAvailability.DRAIN)
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    seconds_until(world, lambda: status(world) == "rollback_completed")
    assert {task.node_id for task in running(world)} - {"n1"}
