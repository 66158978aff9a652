"""A serving task stops only if the user asked for it, or its replacement needs that to run."""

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
from support.managers.scheduling.services import labelled

from manager.cluster.networks import allocate_network
from manager.cluster.nodes import remove_node, set_presence
from manager.cluster.service_status import count_tasks
from manager.cluster.services import roll_back_service
from swarm import model
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STICKY_LABEL
from swarm.model import NodeAvailability, TaskState
from swarm.presence import MASS_LOSS, Presence


def make(world, kind, **settings):
    """Return a spec with three replicas that are hard to replace, each kind in its own way."""
    settings |= {
        "host port": {"host_port": 8080},
        "GPU": {"gpus": 1},
        "no restart": {"condition": "none"},
        "sticky": {"volume": "data"},
        "constrained": {"constraints": ["Node.ID!=n1"]},
    }.get(kind, {})
    spec = world.spec("web", "global" if kind == "global" else "replicated", 3, **settings)
    if kind == "sticky":
        return labelled(spec, {STICKY_LABEL: "true"})
    if kind == "one per node":
        placement = specs_pb2.Placement(max_replicas=1).SerializeToString()
        return replace(spec, task=replace(spec.task, placement=placement))
    if kind == "fixed address":
        labels = {f"overswarm.address.{slot}": f"10.1.0.1{slot}" for slot in (1, 2, 3)}
        return on_network(world, labelled(spec, labels), "10.1.0.0/24")
    return spec


def on_network(world, spec, subnet):
    if "blue" not in world.store.view.networks:
        ipam = model.IPAMOptions(configs=(model.IPAMConfig(subnet=subnet),))
        network = model.Network(id="blue", spec=model.NetworkSpec(ipam=ipam))
        world.call(lambda tx: tx.create(allocate_network(tx, network)))
    networks = (model.NetworkAttachmentConfig(target="blue"),)
    return replace(spec, task=replace(spec.task, networks=networks))


def serving(world):
    return {task.id for task in running(world) if task.desired_state is TaskState.RUNNING}


def start(world, spec):
    deploy(world, spec)
    assert len(serving(world)) == 3
    return serving(world)


def message(world):
    return world.store.view.services.require("web").update_status.message


def replaces_one_at_a_time(world, old):
    def is_over():
        assert len(serving(world)) >= 2
        return len(serving(world) - old) == 3 and status(world) == "completed"

    seconds_until(world, is_over)


@pytest.mark.parametrize("start_first", [False, True])
@pytest.mark.parametrize("kind", ["sticky", "global", "constrained", "one per node", "no restart"])
def test_returning_nodes_keep_the_tasks_that_nothing_has_replaced(world, kind, start_first):
    old = start(world, make(world, kind, start_first=start_first))
    local = load(world)["n1"]
    world.agents.cut_off.update({"n2", "n3"})
    world.write(lambda tx: [set_presence(tx, it, Presence.DOWN, "") for it in ("n2", "n3")])
    world.run(300)
    assert count_tasks(world.store.view, "web") == (1 if kind == "global" else 3, local, 0)
    world.change_leader()
    world.reconnect("n2")
    world.run(10)
    world.reconnect("n3")
    world.run(60)
    assert {task.id for task in tasks(world)} == serving(world) == old


def test_a_replacement_that_cannot_pull_its_image_replaces_nothing(world):
    old = start(world, make(world, "plain"))
    world.revisions[0] = replace(world.revisions[0], behaviour="rejected")
    world.cut_off("n2")
    world.run(30)
    assert tasks(world, TaskState.REJECTED)
    world.reconnect("n2")
    world.run(100)
    assert serving(world) == old


@pytest.mark.parametrize("mode", ["job", "global job"])
def test_a_job_that_completes_on_a_lost_node_is_not_repeated(world, mode):
    deploy(world, world.spec("web", mode, constraints=["Node.ID!=n1", "node.ip!=192.0.2.2"]))
    world.cut_off("n3")
    world.run(30)
    world.reconnect("n3")
    world.run(30)
    assert [task.status.state for task in tasks(world)] == [TaskState.COMPLETE]


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_job_waits_only_briefly_for_a_node_that_returned_with_a_result(world, is_removed):
    world.set_availability("n1", NodeAvailability.PAUSE)
    world.create(world.spec("web", "job", 2, gpus=1))
    seconds_until(world, lambda: len(running(world)) == 2)
    world.cut_off("n2")
    world.cut_off("n3")
    world.run(30)
    world.set_availability("n2", NodeAvailability.PAUSE)
    world.reconnect("n2")
    world.run(2)
    if is_removed:
        world.call(lambda tx: remove_node(tx, "n2", {}, force=True))
    world.set_availability("n1", NodeAvailability.ACTIVE)
    assert seconds_until(world, lambda: load(world)["n1"]) < 35


@pytest.mark.parametrize(("delay", "replicas"), [(5, 3), (40, 2)])
def test_the_restart_policy_applies_again_some_time_after_a_return(world, delay, replicas):
    """Until then, a Docker node may be reporting a task that was stopped with its host."""
    start(world, make(world, "sticky", condition="on_failure"))
    task = running(world)[0]
    world.run_docker(task.node_id)
    world.cut_off(task.node_id)
    world.run(30)
    world.reconnect(task.node_id)
    world.run(delay)
    end(world, task, TaskState.COMPLETE)
    world.run(2)
    assert len(serving(world)) == replicas


@pytest.mark.parametrize("how", ["released", "drained"])
def test_tasks_wait_for_a_node_of_a_mass_loss(world, how):
    old = start(world, make(world, "plain"))
    world.agents.cut_off.add("n2")
    world.write(lambda tx: set_presence(tx, "n2", Presence.CUT_OFF, MASS_LOSS))
    world.run(60)
    assert serving(world) == old
    assert "lost many nodes at once; drain the node" in reasons(world)[0]
    if how == "drained":
        world.set_availability("n2", NodeAvailability.DRAIN)
    else:
        world.write(lambda tx: set_presence(tx, "n2", Presence.DOWN, "heartbeat failure"))
    assert seconds_until(world, lambda: serving(world) - old) < 1


@pytest.mark.parametrize(
    "kind", ["sticky", "global", "host port", "GPU", "one per node", "fixed address", "no restart"]
)
def test_a_missing_image_stops_nothing_until_it_is_pushed(world, kind):
    old = start(world, make(world, kind))
    deploy(world, make(world, kind, behaviour="rejected"))
    world.run(10)
    assert (status(world), serving(world)) == ("paused", old)
    world.agents.is_calm = True  # the image was pushed
    world.run(60)
    assert (status(world), len(serving(world))) == ("paused", 3)
    assert len(serving(world) - old) == (0 if kind == "no restart" else 1)
    world.update("web", lambda spec: spec)
    replaces_one_at_a_time(world, old)


@pytest.mark.parametrize("kind", ["sticky", "global", "fixed address"])
def test_a_missing_image_is_rolled_back_without_a_restart(world, kind):
    old = start(world, make(world, kind))
    deploy(world, make(world, kind, behaviour="rejected", action="rollback"))
    world.run(30)
    assert (status(world), serving(world)) == ("rollback_completed", old)


def test_an_image_that_appears_after_ignored_failures_is_rolled_out_slot_by_slot(world):
    old = start(world, make(world, "sticky"))
    deploy(world, make(world, "sticky", behaviour="rejected", action="continue"))
    world.run(10)
    assert serving(world) == old
    world.agents.is_calm = True
    replaces_one_at_a_time(world, old)


def test_an_update_completes_on_a_full_network(world):
    def spec():
        only_n3 = ["Node.ID!=n1", "node.ip!=192.0.2.2"]
        return on_network(world, make(world, "plain", constraints=only_n3), "10.1.0.0/29")

    old = start(world, spec())
    (pool,) = world.store.view.pools("blue")
    assert pool.used == pool.size
    deploy(world, spec())
    replaces_one_at_a_time(world, old)


@pytest.mark.parametrize("kind", ["plain", "sticky", "global"])
def test_a_replacement_that_no_node_can_take_stops_nothing(world, kind):
    old = start(world, make(world, kind))
    deploy(world, make(world, kind, gpus=2))
    world.run(60)
    assert "insufficient resources" in message(world)
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(30)
    assert (status(world), serving(world)) == ("rollback_completed", old)


@pytest.mark.parametrize("kind", ["sticky", "one per node"])
@pytest.mark.parametrize("fault", ["drained", "down"])
def test_an_update_waits_for_an_unavailable_replica(world, kind, fault):
    old = start(world, make(world, kind))
    if fault == "drained":
        world.set_availability("n3", NodeAvailability.DRAIN)
    else:
        world.cut_off("n3")
    world.run(10)
    before = serving(world)
    deploy(world, make(world, kind))
    world.run(60)
    assert serving(world) == before
    assert message(world).startswith("update in progress; waiting for web.3, which is pending")
    world.set_availability("n3", NodeAvailability.ACTIVE)
    world.reconnect("n3")
    replaces_one_at_a_time(world, old)
    assert message(world) == "update completed"


@pytest.mark.parametrize("option", ["update", "rollback"])
def test_the_advice_of_a_waiting_update_works(world, option):
    old = start(world, make(world, "sticky"))
    deploy(world, make(world, "sticky"))
    replaces_one_at_a_time(world, old)
    world.set_availability("n3", NodeAvailability.DRAIN)
    world.run(5)
    old = serving(world)
    if option == "update":
        deploy(world, make(world, "sticky"))
    else:
        world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    world.run(10)
    command = f"docker service update --{option}-parallelism 2 web"
    assert message(world).endswith(f"'{command}'; an old version still runs in 2 tasks")
    number = world.store.view.services.require("web").spec.task.force_update
    world.revisions[number] = replace(world.revisions[number], parallelism=2)
    config = world.spec("web", parallelism=2).update
    world.update("web", lambda spec: replace(spec, **{option: config}))
    world.run(20)
    assert len(serving(world) - old) == 2


@pytest.mark.parametrize("behaviour", ["rejected", "crashes", "first crashes"])
def test_an_update_repairs_a_broken_service(world, behaviour):
    deploy(world, make(world, "sticky", behaviour=behaviour))
    world.run(10)
    deploy(world, make(world, "sticky"))
    world.run(60)
    assert status(world) == "completed"
    assert [task.spec.force_update for task in running(world)] == [1, 1, 1]


@pytest.mark.parametrize("mode", ["replicated", "global"])
@pytest.mark.parametrize(("gpus", "outcome"), [(1, "completed"), (2, "updating")])
def test_two_services_swap_resources_only_if_both_can_run(world, mode, gpus, outcome):
    old = start(world, world.spec("web", mode, 3, gpus=1))
    deploy(world, world.spec("other", mode, 3, host_port=8080))
    deploy(world, world.spec("other", mode, 3, gpus=gpus))
    deploy(world, world.spec("web", mode, 3, host_port=8080))
    world.run(60)
    assert (status(world), len(running(world, "other"))) == (outcome, 3)
    assert (serving(world) == old) == (outcome == "updating")


@pytest.mark.parametrize("kind", ["plain", "sticky", "global"])
def test_a_rollback_waits_for_the_restart_of_a_kept_task_that_has_just_crashed(world, kind):
    old = start(world, make(world, kind))
    deploy(world, make(world, kind, gpus=2))
    # The scheduler pauses after each change, so it sees the crashes and the rollback together.
    world.set_label("n1", "changed")
    world.run(0.001)
    for task in running(world):
        end(world, task)
    world.write(lambda tx: roll_back_service(tx, tx.services.require("web")))
    seconds_until(world, lambda: status(world) == "rollback_completed")
    assert serving(world) - old
