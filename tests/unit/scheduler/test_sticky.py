"""The slots of a sticky service stay on the nodes that have their data."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import (
    deploy,
    reasons,
    running,
    seconds_until,
    status,
    tasks,
)
from support.managers.scheduling.runs import OFTEN
from support.managers.scheduling.services import labelled, scaled

from manager.cluster import homes
from manager.cluster.nodes import remove_node, set_presence
from manager.cluster.service_spec import check_service_spec
from manager.cluster.services import create_service, remove_service
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import RESTART_NOTICE, SCHEDULE_LABEL, STICKY_LABEL
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError
from swarm.model import NodeAvailability
from swarm.presence import Presence
from swarm.settings.local_data import risk_of

STICKY = {STICKY_LABEL: "true"}


def places(world):
    return {task.slot: task.node_id for task in running(world)}


def test_a_slot_waits_for_its_node_until_it_is_released(world):
    deploy(world, labelled(world.spec("web"), STICKY))
    with pytest.raises(PreconditionError, match="running with its data on n1: drain that node"):
        world.call(lambda tx: homes.release_slot(tx, tx.services.require("web"), 1))
    with pytest.raises(NotFoundError, match="has no slot 2"):
        world.call(lambda tx: homes.release_slot(tx, tx.services.require("web"), 2))
    world.cut_off("n1")
    world.run(6)
    world.change_leader()
    world.run(600)
    assert reasons(world) == [
        (
            "waiting for node n1, which has this slot's data and is down;"
            " 'swarm service release web.1' starts it elsewhere without the data;"
            " add --to NODE if that node has a copy"
        )
    ]
    world.release("web", 1, "n3")
    world.run(3)
    world.reconnect("n1")
    world.run(3)
    assert places(world) == {1: "n3"}


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        (lambda world: world.set_availability("n1", NodeAvailability.DRAIN), "is drained"),
        (lambda world: world.set_label("n1", "no"), "is not suitable (scheduling constraints"),
    ],
)
def test_a_slot_says_why_it_waits_and_returns(world, cause, reason):
    spec = world.spec("web", constraints=["node.labels.ok==yes"], start_first=True)
    deploy(world, labelled(spec, STICKY))
    cause(world)
    world.run(5)
    assert not running(world)
    assert reason in reasons(world)[0]
    world.set_availability("n1", NodeAvailability.ACTIVE)
    world.set_label("n1", "yes")
    world.run(5)
    assert places(world) == {1: "n1"}


def stored_homes(world):
    return {home.slot: home.node_id for home in world.store.view.clusters.only().slot_homes}


@pytest.mark.parametrize("behaviour", ["rejected", "fails unstarted", "dropped", "slow"])
def test_a_node_where_nothing_has_run_is_no_home(world, behaviour):
    world.create(labelled(world.spec("web", behaviour=behaviour), STICKY))
    world.run(0.5)
    world.cut_off("n1")
    world.agents.is_calm = True
    assert not stored_homes(world)
    world.run(20)
    assert places(world) == stored_homes(world) == {1: "n2"}


def test_a_slot_that_becomes_sticky_during_a_drain_returns_to_its_data(world):
    spec = world.spec("web", volume="data")
    deploy(world, spec)
    world.set_availability("n1", NodeAvailability.DRAIN)
    seconds_until(world, lambda: not running(world))
    deploy(world, labelled(spec, STICKY))
    assert (places(world), stored_homes(world)) == ({}, {1: "n1"})


def test_a_node_with_a_stopped_daemon_is_given_up_without_force(world):
    deploy(world, labelled(world.spec("web", volume="data"), STICKY))
    world.call(lambda tx: set_presence(tx, "n1", Presence.STOPPED, RESTART_NOTICE))
    world.release("web", 1, "n2")
    world.run(10)
    world.call(lambda tx: remove_node(tx, "n1", {}, force=False))
    assert stored_homes(world) == {1: "n2"}
    assert "n1" not in world.store.view.nodes


def test_a_running_slot_is_moved_only_by_force(world):
    deploy(world, labelled(world.spec("web", volume="data"), STICKY))
    before = running(world)
    world.call(lambda tx: homes.release_slot(tx, tx.services.require("web"), 1, "n1"))
    world.release("web", 1, "n2")
    world.run(5)
    assert running(world) == before
    world.release("web", 1, "n2", force=True)
    world.run(5)
    assert places(world) == {1: "n2"}


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_home_that_joins_again_is_offered_but_not_assumed(world, is_removed):
    deploy(world, labelled(world.spec("web"), STICKY))
    world.rejoin("n1")
    world.run(10)
    world.give_up("n1")
    if is_removed:
        world.call(lambda tx: remove_node(tx, "n1", {}, force=False))
    world.run(1)
    assert "node n1, which has this slot's data and has joined again" in reasons(world)[0]
    world.follow_advice()
    world.run(2)
    assert places(world) == {1: "n1+0"}


def test_an_automatic_rollback_keeps_a_service_sticky(world):
    world.set_availability("n1", NodeAvailability.PAUSE)
    deploy(world, world.spec("web"))
    world.set_availability("n1", NodeAvailability.ACTIVE)
    deploy(world, labelled(world.spec("web", behaviour="rejected", action="rollback"), STICKY))
    world.run(30)
    assert (status(world), places(world)) == ("rollback_completed", {1: "n2"})


def test_the_runs_of_a_sticky_job_stay_on_their_nodes(world):
    world.set_availability("n1", NodeAvailability.PAUSE)
    deploy(world, labelled(world.spec("web", "job", 2), STICKY | {SCHEDULE_LABEL: OFTEN}))
    world.run(15)
    world.set_availability("n1", NodeAvailability.ACTIVE)
    world.run(20)
    assert [(task.slot, task.node_id) for task in tasks(world)] == [(0, "n2"), (1, "n3")] * 3


def test_a_slot_does_not_forget_a_node_that_was_removed(world):
    spec = labelled(world.spec("web"), STICKY)
    deploy(world, spec)
    deploy(world, scaled(spec, 0))
    world.run(3)
    world.write(lambda tx: tx.delete("n1"))
    deploy(world, spec)
    assert "has this slot's data and was removed" in reasons(world)[0]
    world.release("web", 1)
    world.run(2)
    assert places(world) == {1: "n2"}


def test_homes_outlive_tasks_and_services(world):
    world.set_availability("n1", NodeAvailability.PAUSE)
    spec = world.spec("web", replicas=2)
    deploy(world, spec)
    before = places(world)
    world.set_availability("n1", NodeAvailability.ACTIVE)
    spec = labelled(spec, STICKY)
    for replicas in (2, 0, 2):
        deploy(world, scaled(spec, replicas))
        world.run(3)
    assert places(world) == before
    world.write(lambda tx: remove_service(tx, "web"))
    world.run(5)
    deploy(world, spec)
    assert places(world) == before
    deploy(world, labelled(spec, {STICKY_LABEL: "false"}))
    assert not world.store.view.clusters.only().slot_homes


def test_scaling_up_prefers_the_slots_that_have_data(world):
    spec = world.spec("web", replicas=2)
    deploy(world, spec)
    world.agents.end(world.agents.containers[running(world)[0].id])
    world.run(1)
    deploy(world, scaled(spec, 1))
    world.run(3)
    for replicas in (1, 0, 1):
        deploy(world, labelled(scaled(spec, replicas), STICKY))
        world.run(3)
    assert places(world) == {2: "n2"}


def test_the_limits(world, monkeypatch):
    spec = labelled(world.spec("web", replicas=homes.MAX_STICKY_SLOTS + 1), STICKY)
    with pytest.raises(InvalidArgumentError, match="at most 1000 replicas"):
        world.call(lambda tx: create_service(tx, spec, service_id="web"))
    monkeypatch.setattr(homes, "MAX_HOMES", 2)
    for name in ("web", "removed", "new"):
        deploy(world, labelled(world.spec(name), STICKY))
        if name == "removed":
            world.write(lambda tx: remove_service(tx, "removed"))
    assert [it.service for it in world.store.view.clusters.only().slot_homes] == ["web", "new"]


@pytest.mark.parametrize(
    ("mode", "value", "error"),
    [("global", "true", "only replicated"), ("replicated", "maybe", "must be true or false")],
)
def test_invalid_labels(world, mode, value, error):
    with pytest.raises(InvalidArgumentError, match=error):
        check_service_spec(labelled(world.spec("web", mode), {STICKY_LABEL: value}))


@pytest.mark.parametrize(
    ("mount", "is_at_risk"),
    [
        ({}, False),
        ({"type": "MOUNT_TYPE_BIND", "source": "/srv/db"}, True),
        ({"type": "MOUNT_TYPE_BIND", "source": "/var/run/docker.sock"}, False),
        ({"read_only": True}, False),
        ({"source": ""}, False),
        ({"volume_options": {"driver_config": {"name": "rexray"}}}, False),
        ({"volume_options": {"driver_config": {"options": {"type": "nfs4"}}}}, False),
    ],
)
def test_which_services_are_at_risk(world, mount, is_at_risk):
    mount = {"type": "MOUNT_TYPE_VOLUME", "source": "data", "target": "/data"} | mount
    container = specs_pb2.ContainerSpec(image="app", mounts=[mount]).SerializeToString()
    spec = world.spec("web")
    spec, nodes = (
        replace(spec, task=replace(spec.task, container=container)),
        world.store.view.nodes,
    )
    assert bool(risk_of(spec, nodes)) == is_at_risk
    assert not risk_of(spec, nodes.all()[:1])
    assert not risk_of(labelled(spec, {STICKY_LABEL: "false"}), nodes)
