"""Which node gets a task, and when a task leaves it."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, load, reasons, running, seconds_until, tasks
from support.managers.scheduling.services import scaled

from manager.cluster.services import remove_service
from manager.scheduler.planner import plan_service
from manager.scheduler.replicas import MAX_NEW_SLOTS
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.contract import AGENT_VERSION_LABEL, SCHEDULER_LABEL
from swarm.model import (
    Annotations,
    DiscreteGenericResource,
    Driver,
    EngineDescription,
    GenericResource,
    NodeAvailability,
    NodeState,
    PluginDescription,
    Resources,
    Service,
    TaskState,
)
from swarm.release import version
from swarm.specs import assigned_resources_of

NODES = ("n1", "n2", "n3")


def with_task(spec, **parts):
    encoded = {name: part.SerializeToString() for name, part in parts.items()}
    return replace(spec, task=replace(spec.task, **encoded))


def describe(world, node_id, **fields):
    world.edit_node(node_id, lambda n: replace(n, description=replace(n.description, **fields)))


def agent(**plugins):
    listed = {"Network": "overlay", **plugins}
    return EngineDescription(
        labels={AGENT_VERSION_LABEL: version()},
        plugins=tuple(PluginDescription(type=kind, name=name) for kind, name in listed.items()),
    )


def test_replicas_are_spread_evenly(world):
    deploy(world, world.spec("web", replicas=7))
    assert [task.slot for task in running(world)] == list(range(1, 8))
    assert sorted(load(world).values()) == [2, 2, 3]


def test_tasks_are_spread_over_groups_of_nodes_first(world):
    world.set_label("n3", "no")
    spread = specs_pb2.Placement(preferences=[{"spread": {"spread_descriptor": "node.labels.ok"}}])
    deploy(world, with_task(world.spec("web", replicas=8), placement=spread))
    assert load(world) == {"n1": 2, "n2": 2, "n3": 4}


def test_the_replacement_of_a_drained_task_is_prepared_but_waits(world):
    deploy(world, world.spec("web"))
    world.set_availability("n1", NodeAvailability.DRAIN)
    world.run(0.03)
    old, new = tasks(world)
    assert (old.desired_state, old.status.state) == (TaskState.SHUTDOWN, TaskState.RUNNING)
    assert (new.desired_state, new.node_id) == (TaskState.READY, "n2")
    world.run(4)
    assert load(world) == {"n2": 1}


def test_the_replacement_of_a_task_on_a_lost_node_does_not_wait(world):
    deploy(world, world.spec("web"))
    world.cut_off("n1")
    world.run(7)
    assert load(world) == {"n1": 1, "n2": 1}
    world.reconnect("n1")
    world.run(3)
    assert load(world) == {"n2": 1}


@pytest.mark.parametrize("mode", ["replicated", "global"])
def test_tasks_stay_on_paused_and_disconnected_nodes(world, mode):
    deploy(world, world.spec("web", mode, 3))
    before = tasks(world)
    world.set_availability("n1", NodeAvailability.PAUSE)
    world.set_state("n2", NodeState.DISCONNECTED)
    world.set_state("n3", NodeState.UNKNOWN)
    world.run(60)
    assert tasks(world) == before


def test_a_task_leaves_a_node_that_no_longer_meets_its_constraints(world):
    deploy(world, world.spec("web", constraints=["node.labels.ok==yes"]))
    world.set_label("n1", "no")
    world.run(4)
    old, _ = tasks(world)
    assert old.status.state is TaskState.REJECTED
    assert old.status.err == "assigned node no longer meets constraints"
    assert load(world) == {"n2": 1}


def test_a_global_service_follows_the_nodes(world):
    deploy(world, world.spec("web", "global", constraints=["node.labels.ok==yes"]))
    world.set_label("n1", "no")
    world.set_availability("n2", NodeAvailability.DRAIN)
    world.run(3)
    assert load(world) == {"n3": 1}
    world.set_label("n1", "yes")
    world.run(2)
    assert load(world) == {"n1": 1, "n3": 1}


def test_scaling_down_removes_broken_tasks_first(world):
    spec = world.spec("web", replicas=3, behaviour="first crashes")
    deploy(world, spec)
    deploy(world, scaled(spec, 2))
    world.run(30)
    assert [task.slot for task in tasks(world)] == [2, 3]
    deploy(world, scaled(spec, 3))
    assert {task.slot for task in tasks(world)} == {1, 2, 3}


def test_scaling_down_evens_out_the_nodes_and_then_removes_high_slots(world):
    for node_id in ("n2", "n3"):
        world.set_availability(node_id, NodeAvailability.PAUSE)
    spec = world.spec("web", replicas=3)
    deploy(world, spec)
    world.set_availability("n2", NodeAvailability.ACTIVE)
    deploy(world, scaled(spec, 4))
    deploy(world, scaled(spec, 2))
    world.run(2)
    assert [(task.slot, task.node_id) for task in tasks(world)] == [(1, "n1"), (4, "n2")]


def test_pending_tasks_are_placed_when_another_service_frees_its_reservation(world):
    deploy(world, world.spec("other", replicas=3, gpus=1))
    deploy(world, world.spec("web", replicas=2, gpus=1))
    assert reasons(world) == ["no suitable node (insufficient resources on 3 nodes)"] * 2
    pending = {task.id for task in tasks(world)}
    world.write(lambda tx: remove_service(tx, "other"))
    world.run(4)
    assert {task.id for task in running(world)} == pending
    for task in running(world):
        (gpu,) = assigned_resources_of(task)
        assert gpu.named_resource_spec.value == f"gpu-{task.node_id[1]}"


@pytest.mark.parametrize(("mode", "placed", "pending"), [("replicated", 3, 2), ("global", 2, 1)])
@pytest.mark.parametrize("kind", ["memory_bytes", "nano_cpus", "generic"])
def test_reservations_are_respected(world, mode, placed, pending, kind):
    for node_id, amount in zip(NODES, (10, 5, 3), strict=True):
        ssd = GenericResource(
            discrete_resource_spec=DiscreteGenericResource(kind="a", value=amount)
        )
        describe(
            world, node_id, resources=Resources(**{kind: (ssd,) if kind == "generic" else amount})
        )
    wanted = [{"discrete_resource_spec": {"kind": "a", "value": 4}}] if kind == "generic" else 4
    needs = types_pb2.ResourceRequirements(reservations={kind: wanted})
    deploy(world, with_task(world.spec("web", mode, 5), resources=needs))
    assert (len(running(world)), len(reasons(world))) == (placed, pending)
    assert "n3" not in load(world)


@pytest.mark.parametrize("start_first", [False, True])
def test_the_limit_per_node_holds_and_does_not_block_updates(world, start_first):
    limit = specs_pb2.Placement(max_replicas=1)
    deploy(world, with_task(world.spec("web", replicas=4), placement=limit))
    assert reasons(world) == ["no suitable node (max replicas per node limit exceed)"]
    deploy(
        world, with_task(world.spec("web", replicas=4, start_first=start_first), placement=limit)
    )
    world.run(20)
    assert load(world) == dict.fromkeys(NODES, 1)
    assert {task.spec.force_update for task in running(world)} == {1}


def test_a_host_port_is_used_once_per_node(world):
    deploy(world, world.spec("web", replicas=4, host_port=80))
    assert reasons(world) == ["no suitable node (host-mode port already in use on 3 nodes)"]


def test_without_an_engine_the_user_learns_what_to_install(world):
    for node_id in NODES:
        describe(world, node_id, engine=agent(Runtime="process"))
    deploy(world, world.spec("web"))
    assert reasons(world) == [
        "no suitable node (no container engine on 3 nodes: install Docker or Podman there)"
    ]
    describe(world, "n2", engine=agent(Runtime="container"))
    deploy(world, world.spec("all", "global"))
    assert load(world) == load(world, "all") == {"n2": 1}
    assert reasons(world, "all") == []


def test_nodes_that_lack_a_plugin_are_skipped(world):
    describe(world, "n1", engine=agent(Runtime="container", Log="json-file"))
    describe(world, "n2", engine=agent(Runtime="container", Log="loki:latest"))
    spec = world.spec("web", replicas=4)
    deploy(world, replace(spec, task=replace(spec.task, log_driver=Driver(name="loki"))))
    assert load(world) == {"n2": 2, "n3": 2}


def test_a_rejected_task_goes_to_another_node(world):
    world.create(world.spec("web", behaviour="rejected"))
    seconds_until(world, lambda: len(tasks(world, TaskState.REJECTED)) == 3)
    assert tuple(task.node_id for task in tasks(world))[:3] == NODES


def test_a_plan_for_a_huge_service_is_small(world):
    service = Service(id="huge", spec=world.spec("huge", replicas=1 << 62))
    assert plan_service(world.store.view, service, world.now()).created == MAX_NEW_SLOTS


def test_a_large_service_is_placed_by_several_plans(world, monkeypatch):
    monkeypatch.setattr("manager.scheduler.replicas.MAX_NEW_SLOTS", 2)
    deploy(world, world.spec("web", replicas=5))
    assert len(running(world)) == 5
    deploy(world, world.spec("gpus", replicas=9, gpus=1))
    assert len(reasons(world, "gpus")) == 2, "the same limit applies to pending tasks"


def test_an_external_scheduler_inherits_no_waiting_tasks(world):
    spec = world.spec("web", replicas=4, gpus=1)
    deploy(world, spec)
    deploy(world, replace(spec, annotations=Annotations(name="web", labels={SCHEDULER_LABEL: "x"})))
    assert len(tasks(world)) == len(running(world)) == 3
