"""A drain keeps a service available, but does not wait for a replacement that cannot start."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, load, running, seconds_until, tasks
from support.managers.scheduling.services import labelled

from manager.cluster.networks import allocate_network
from manager.scheduler.drain import rehearse_drain
from manager.scheduler.report import report_rollout
from swarm import model
from swarm.contract import STICKY_LABEL
from swarm.identity.ids import new_id
from swarm.model import NodeAvailability, TaskReason, TaskState

ACTIVE, PAUSE, DRAIN = NodeAvailability.ACTIVE, NodeAvailability.PAUSE, NodeAvailability.DRAIN


def crowd(world, *specs):
    """Run all tasks on n1, and then offer the other nodes."""
    world.set_label("n1", "busy")  # The scheduler has seen the node change long before its drain.
    for node_id in ("n2", "n3"):
        world.set_availability(node_id, PAUSE)
    for spec in specs:
        deploy(world, spec)
    world.run(60)
    for node_id in ("n2", "n3"):
        world.set_availability(node_id, ACTIVE)


def behave(world, behaviour):
    """Change what the new tasks of the first service do."""
    world.revisions[0] = replace(world.revisions[0], behaviour=behaviour)


def serving(world):
    return [task for task in running(world) if task.desired_state is TaskState.RUNNING]


def stays_available(world, replicas, until):
    def is_over():
        assert serving(world)
        assert sum(it.runs for it in world.agents.containers.values()) <= replicas
        return until()

    return seconds_until(world, is_over)


@pytest.mark.parametrize("parallelism", [0, 1, 2])
@pytest.mark.parametrize("replicas", [2, 5])
def test_one_replica_serves_until_another_does_elsewhere(world, replicas, parallelism):
    crowd(world, world.spec("web", replicas=replicas, parallelism=parallelism))
    behave(world, "listens late")
    world.set_availability("n1", DRAIN)
    stays_available(world, replicas, lambda: load(world) == {"n1": 1})
    report = report_rollout(world.store.view, world.store.view.services.require("web"), world.now())
    world.change_leader()
    stays_available(world, replicas, lambda: len(serving(world)) == replicas)
    assert "n1" not in load(world)
    assert len(tasks(world)) == 2 * replicas
    assert "another replica" in report.slots[-1].wait.text


def test_the_last_replica_is_kept_when_two_nodes_are_drained_in_turn(world):
    world.set_availability("n3", PAUSE)
    deploy(world, world.spec("web", replicas=2))
    world.set_availability("n3", ACTIVE)
    behave(world, "listens late")
    world.set_availability("n1", DRAIN)
    world.run(1)
    world.set_availability("n2", DRAIN)
    stays_available(world, 2, lambda: load(world) == {"n3": 2})


def test_the_only_free_room_goes_to_a_replica_that_can_start(world):
    world.set_availability("n3", PAUSE)
    deploy(world, world.spec("web", replicas=2, gpus=1))
    world.set_availability("n3", ACTIVE)
    world.write(
        lambda tx: [
            tx.update(replace(node, spec=replace(node.spec, availability=DRAIN)))
            for node in map(tx.nodes.require, ("n1", "n2"))
        ]
    )
    stays_available(world, 2, lambda: load(world) == {"n3": 1})


def test_all_replicas_move_at_once_if_another_serves_elsewhere(world):
    deploy(world, world.spec("web", replicas=6))
    behave(world, "listens late")
    world.set_availability("n1", DRAIN)
    world.run(0.2)
    assert {task.node_id for task in serving(world)} == {"n2", "n3"}


@pytest.mark.parametrize("kind", ["single", "sticky", "no restart", "no node"])
def test_a_drain_stops_all_tasks_at_once_if_none_can_take_over(world, kind):
    settings = {"no restart": {"condition": "none"}}.get(kind, {})
    spec = world.spec("web", replicas=1 if kind == "single" else 2, **settings)
    crowd(world, labelled(spec, {STICKY_LABEL: "true"}) if kind == "sticky" else spec)
    if kind == "no node":
        for node_id in ("n2", "n3"):
            world.set_availability(node_id, PAUSE)
    world.run(1)
    rehearsal = rehearse_drain(world.store.view, "n1", world.now(), new_id)
    world.set_availability("n1", DRAIN)
    world.run(0.2)
    assert not serving(world)
    assert rehearsal.outages == ["web"]


@pytest.mark.parametrize("start_first", [False, True])
@pytest.mark.parametrize("behaviour", ["rejected", "fails to start", "never healthy"])
def test_a_drain_gives_up_on_replacements_that_keep_failing(world, behaviour, start_first):
    crowd(world, world.spec("web", replicas=3, start_first=start_first))
    behave(world, behaviour)
    world.keep_busy("n1")
    world.set_availability("n1", DRAIN)
    assert 10 < seconds_until(world, lambda: not load(world)) < 40


def test_a_drain_outlasts_one_failure_of_a_replacement(world):
    crowd(world, world.spec("web", replicas=2))
    behave(world, "rejected")
    world.set_availability("n1", DRAIN)
    world.run(2)
    behave(world, "good")
    stays_available(world, 2, lambda: "n1" not in load(world))


def test_a_drain_waits_for_a_slow_start_despite_earlier_failures(world, monkeypatch):
    crowd(world, world.spec("web", replicas=2))
    world.agents.end(world.agents.containers[running(world)[0].id])
    for node_id in ("n2", "n3"):
        world.set_availability(node_id, PAUSE)
    world.run(20)
    for node_id in ("n2", "n3"):
        world.set_availability(node_id, ACTIVE)
    monkeypatch.setattr("support.managers.scheduling.agents.LISTEN_WAIT", 200_000)
    behave(world, "listens late")
    world.agents.cut_off.add("n1")  # Its first task takes long to stop.
    world.set_availability("n1", DRAIN)
    world.run(40)
    world.reconnect("n1")
    assert stays_available(world, 2, lambda: "n1" not in load(world)) > 200


def test_a_drain_does_not_wait_for_a_node_that_follows_no_orders(world):
    crowd(world, world.spec("web", replicas=2))
    world.set_availability("n3", PAUSE)
    behave(world, "listens late")
    world.set_availability("n1", DRAIN)
    world.run(3)
    world.impair("n2")
    assert seconds_until(world, lambda: not load(world)) < 5


def test_a_rehearsal_names_only_the_services_that_will_have_an_outage(world):
    crowd(
        world,
        world.spec("web", replicas=2),
        world.spec("single"),
        world.spec("overlapping", start_first=True),
        world.spec("agent", "global"),
        world.spec("job", "job", behaviour="hangs"),
        world.spec("broken", behaviour="rejected", constraints=["node.ip!=192.0.2.2"]),
    )
    world.run(2)
    rehearsal = rehearse_drain(world.store.view, "n1", world.now(), new_id)
    assert rehearsal.outages == ["single"]
    assert [effect[:3] for effect in rehearsal.effects if effect.name.startswith("web")] == [
        ("web.1", "move", ""),
        ("web.2", "move", "once another replica serves elsewhere"),
    ]


@pytest.mark.parametrize("has_room", [True, False])
def test_a_rehearsal_sees_past_the_wait_for_a_fixed_address(world, has_room):
    ipam = model.IPAMOptions(configs=(model.IPAMConfig(subnet="10.1.0.0/24"),))
    network = model.Network(id="blue", spec=model.NetworkSpec(ipam=ipam))
    world.call(lambda tx: tx.create(allocate_network(tx, network)))
    spec = world.spec("web", replicas=2)
    task = replace(spec.task, networks=(model.NetworkAttachmentConfig(target="blue"),))
    labels = {f"overswarm.address.{slot}": f"10.1.0.1{slot}" for slot in (1, 2)}
    crowd(world, labelled(replace(spec, task=task), labels))
    for node_id in () if has_room else ("n2", "n3"):
        world.set_availability(node_id, PAUSE)
    world.run(2)
    effects = rehearse_drain(world.store.view, "n1", world.now(), new_id).effects
    world.set_availability("n1", DRAIN)
    world.run(20)
    assert {effect.to_node_id for effect in effects} == (load(world).keys() or {""})
    if not has_room:
        assert all(it.action == "wait" and "no suitable node" in it.detail for it in effects)
    else:
        assert [effect[1:3] for effect in effects] == [
            ("move", ""),
            ("move", "once another replica serves elsewhere"),
        ]


def test_a_kept_task_gives_its_slot_no_further_attempts(world):
    crowd(world, world.spec("web", replicas=2, attempts=1))
    behave(world, "rejected")
    world.set_availability("n1", DRAIN)
    world.run(60)
    assert world.checker.counts["tasks created"] == 2 * 3


def test_a_drain_does_not_wait_for_a_long_restart_delay(world):
    crowd(world, world.spec("web", replicas=2, delay=3600))
    behave(world, "never healthy")
    world.set_availability("n1", DRAIN)
    assert seconds_until(world, lambda: not load(world)) < 10


def test_a_drain_waits_for_the_tasks_of_a_later_update(world, monkeypatch):
    monkeypatch.setattr("support.managers.scheduling.agents.LISTEN_WAIT", 100_000)
    crowd(world, world.spec("web", start_first=True))
    behave(world, "listens late")
    world.set_availability("n1", DRAIN)
    world.run(40)
    spec = world.spec("web", start_first=True)
    world.update("web", lambda _: spec)
    stays_available(world, 3, lambda: "n1" not in load(world))


def test_a_task_whose_process_is_gone_is_not_the_one_that_stays(world):
    crowd(world, world.spec("web", replicas=2))
    first, last = running(world)
    status = replace(last.status, reason=TaskReason.EXITED_UNATTENDED)
    world.call(lambda tx: tx.update(replace(last, status=status)))
    world.set_availability("n1", DRAIN)
    world.run(0.1)
    assert [task.id for task in serving(world)] == [first.id]
