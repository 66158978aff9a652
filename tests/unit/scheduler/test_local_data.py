"""Replicas stay with their data without a label, by what their specs and their nodes say."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import (
    deploy,
    end,
    reasons,
    running,
    seconds_until,
    status,
    tasks,
)
from support.managers.scheduling.services import SHARED_VOLUME, labelled, scaled
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster import homes
from manager.cluster.services import roll_back_service
from swarm.contract import STICKY_LABEL
from swarm.model import NodeAvailability, TaskState
from swarm.settings.compose import HEALTH
from swarm.settings.policy import STACK_LABEL
from swarm.specs import container_of

DEPLOYED = {HEALTH: "strict", STACK_LABEL: "shop"}


def places(world):
    return {task.slot: task.node_id for task in running(world)}


def stored_homes(world):
    return {home.slot: home.node_id for home in world.store.view.clusters.only().slot_homes}


def crowd(world):
    """Make n1 the scheduler's last choice."""
    for node_id in "n2", "n3":
        world.set_availability(node_id, NodeAvailability.PAUSE)
    deploy(world, world.spec("ballast", replicas=3))
    for node_id in "n2", "n3":
        world.set_availability(node_id, NodeAvailability.ACTIVE)
    world.run(1)


def update(world, spec):
    """Replace the spec of ``web``, and return the most tasks that have run at once."""
    world.update("web", lambda _: spec)
    counts = []

    def is_done():
        containers = world.agents.containers.values()
        counts.append(sum(it.runs and it.task.service_id == "web" for it in containers))
        return status(world) == "completed"

    world.run(0.05)
    seconds_until(world, is_done)
    return max(counts), min(counts)


def drain(world, node_id="n1"):
    world.set_availability(node_id, NodeAvailability.DRAIN)
    world.run(10)


@pytest.mark.parametrize("has_docker", [False, True])
def test_a_replica_stays_with_its_volume(world, has_docker):
    if has_docker:
        world.run_docker("n1")
    deploy(world, world.spec("web", volume="data"))
    crowd(world)
    update(world, world.spec("web", volume="data"))
    end(world, running(world)[0])
    world.run(10)
    assert places(world) == stored_homes(world) == {1: "n1"}
    drain(world)
    assert not running(world)
    assert "which has this slot's data and is drained" in reasons(world)[0]


def test_a_recreated_service_returns_to_its_volume(world):
    deploy(world, world.spec("web", volume="data"))
    crowd(world)
    world.remove("web")
    world.run(5)
    deploy(world, world.spec("web", volume="data"))
    assert places(world) == {1: "n1"}


@pytest.mark.parametrize(
    ("settings", "labels"),
    [
        ({"volume": "data"}, {STICKY_LABEL: "false"}),
        ({"volume": SHARED_VOLUME}, {}),
        ({"volume": "data-{{.Task.ID}}"}, {}),
        ({"anonymous": "filled"}, {}),
        ({}, DEPLOYED),
    ],
)
def test_a_replica_without_local_data_fails_over(world, settings, labels):
    deploy(world, labelled(world.spec("web", **settings), labels))
    drain(world)
    assert (places(world), stored_homes(world)) == ({1: "n2"}, {})


def reading(spec):
    container = container_of(spec.task)
    container.mounts[0].read_only = True
    return replace(spec, task=replace(spec.task, container=container.SerializeToString()))


@pytest.mark.parametrize("order", [("web", "backup"), ("backup", "web")])
def test_a_single_replica_joins_the_service_that_has_its_volume(world, order):
    specs = {name: world.spec(name, volume="data") for name in order}
    specs["backup"] = reading(specs["backup"])
    for name in order:
        deploy(world, specs[name])
    assert [task.node_id for name in order for task in running(world, name)] == ["n1", "n1"]


@pytest.mark.parametrize(("replicas", "labels"), [(2, {}), (1, {STICKY_LABEL: "false"})])
def test_other_readers_are_spread(world, replicas, labels):
    deploy(world, world.spec("db", volume="data"))
    deploy(world, labelled(reading(world.spec("web", replicas=replicas, volume="data")), labels))
    assert "n1" not in places(world).values()
    assert len(places(world)) == replicas


def test_a_home_is_forgotten_once_its_node_reports_shared_storage(world):
    world.run_docker("n1")
    deploy(world, world.spec("web", volume=SHARED_VOLUME))
    assert stored_homes(world) == {1: "n1"}
    world.agents.workers.clear()
    end(world, running(world)[0])
    world.run(10)
    assert (places(world), stored_homes(world)) == ({1: "n1"}, {})


def test_a_rollback_returns_to_the_volume_that_an_update_has_dropped(world):
    deploy(world, world.spec("web", volume="data"))
    crowd(world)
    update(world, world.spec("web"))
    assert (places(world), stored_homes(world)) == ({1: "n2"}, {})
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    seconds_until(world, lambda: status(world) == "rollback_completed")
    assert places(world) == stored_homes(world) == {1: "n1"}


def test_a_deployment_that_drops_its_volume_leaves_an_unavailable_home(world):
    deploy(world, labelled(world.spec("web", volume="data"), DEPLOYED))
    drain(world)
    deploy(world, labelled(world.spec("web"), DEPLOYED))
    assert places(world) == {1: "n2"}


def test_the_limit_on_sticky_replicas_refuses_no_service_without_the_label(world, monkeypatch):
    monkeypatch.setattr(homes, "MAX_STICKY_SLOTS", 1)
    monkeypatch.setattr("manager.scheduler.context.MAX_AUTOMATIC_HOMES", 1)
    spec = world.spec("web", volume="data")
    deploy(world, spec)
    deploy(world, scaled(spec, 2))
    assert stored_homes(world) == {1: "n1"}
    drain(world, "n2")
    assert places(world) == {1: "n1"}


@pytest.mark.parametrize("settings", [{"volume": "data"}, {"anonymous": "empty"}])
def test_start_first_stays_as_it_is(world, settings):
    deploy(world, world.spec("web", start_first=True, **settings))
    crowd(world)
    assert update(world, world.spec("web", start_first=True, **settings)) == (2, 1)
    assert places(world) == {1: "n1"}


@pytest.mark.parametrize(
    "settings",
    [
        {"volume": "data", "host_port": 80},
        {"anonymous": "empty", "host_port": 80},
        {"anonymous": "filled"},
    ],
)
def test_the_old_task_stops_first_if_the_new_one_needs_its_room_or_files(world, settings):
    deploy(world, world.spec("web", start_first=True, **settings))
    most, _ = update(world, world.spec("web", start_first=True, **settings))
    assert (most, places(world)) == (1, {1: "n1"})


def test_a_task_that_cannot_be_prepared_stops_no_predecessor(world):
    deploy(world, world.spec("web", start_first=True, anonymous="filled"))
    before = running(world)
    deploy(world, world.spec("web", start_first=True, anonymous="filled", behaviour="rejected"))
    world.run(30)
    assert [task.id for task in running(world)] == [task.id for task in before]


def test_a_replica_prefers_the_node_with_its_anonymous_volumes(world):
    deploy(world, world.spec("web", anonymous="filled"))
    crowd(world)
    update(world, world.spec("web", anonymous="filled"))
    for _ in range(6):
        end(world, running(world)[0])
        world.run(10)
    assert (places(world), stored_homes(world)) == ({1: "n1"}, {})


def test_a_replica_leaves_anonymous_volumes_on_a_node_that_keeps_rejecting_it(world):
    deploy(world, world.spec("web", anonymous="filled"))
    world.set_availability("n3", NodeAvailability.PAUSE)
    deploy(world, world.spec("web", anonymous="filled", behaviour="only on n2", action="continue"))
    seconds_until(world, lambda: places(world) == {1: "n2"})
    assert len(tasks(world, TaskState.REJECTED)) >= 3


def test_the_last_task_with_volumes_outlives_the_history_limit():
    with running_world(history=1) as world:
        deploy(world, world.spec("web", anonymous="filled"))
        (holder,) = running(world)
        deploy(world, world.spec("web", anonymous="filled", behaviour="rejected"))
        end(world, holder)
        world.run(200)
        assert holder.id in world.store.view.tasks
        update(world, world.spec("web", anonymous="filled"))
        assert [task.node_id for task in tasks(world)] == ["n1"]


def test_the_volumes_of_a_deployed_image_are_local_data(world):
    deploy(world, labelled(world.spec("web", anonymous="filled"), DEPLOYED))
    (home,) = world.store.view.clusters.only().slot_homes
    assert (home.node_id, home.anonymous_paths) == ("n1", ("/db",))
    drain(world)
    assert not running(world)
    world.release("web", 1, "n2")
    world.run(0.05)
    assert world.store.view.clusters.only().slot_homes == (
        replace(home, node_id="n2", hostname="n2"),
    )
    update(world, labelled(world.spec("web"), DEPLOYED))
    assert stored_homes(world) == {}


def test_a_recreated_deployment_waits_for_the_task_that_has_its_volumes(world):
    spec = labelled(world.spec("web", anonymous="filled"), DEPLOYED)
    deploy(world, spec)
    (old,) = running(world)
    world.agents.cut_off.add("n1")
    world.redeploy("web")
    world.run(2)
    (new,) = [task for task in world.store.view.tasks if task.id != old.id]
    assert f"waiting for task {old.id} of the removed service" in new.status.err
