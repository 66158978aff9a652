"""A daemon is stopped: the real dispatcher, scheduler and keeper logic in virtual time."""

from dataclasses import replace

import pytest
from support.managers.scheduling.dispatched import DispatchedSwarm
from support.managers.scheduling.queries import deploy, end, running, seconds_until, status
from support.managers.scheduling.services import labelled, scaled
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster.networks import create_network
from manager.cluster.nodes import remove_node
from manager.cluster.restore import mark_unseen_nodes
from manager.cluster.service_status import count_tasks, desired_state_for_clients
from manager.cluster.tasks import attach_container, delete_task
from swarm import model
from swarm.contract import STICKY_LABEL
from swarm.keeper_protocol import EXITED
from swarm.model import NodeAvailability, NodeState, TaskState
from swarm.presence import LiveTasks, Presence, presence_of
from swarm.reports.restore import is_unseen


def on(network):
    return model.NetworkAttachmentConfig(target=network)


def add_network(world, name):
    spec = model.NetworkSpec(annotations=model.Annotations(name=name), attachable=True)
    world.call(lambda tx: create_network(tx, spec, network_id=name))


@pytest.fixture
def healthy():
    """``web`` and ``agent`` have a task on each of five nodes."""
    with running_world(nodes=5) as world:
        add_network(world, "blue")
        add_network(world, "green")
        made = DispatchedSwarm(world, networks=(on("blue"),))
        deploy(world, world.spec("agent", "global"))
        yield made
        made.resign()


@pytest.fixture
def swarm(healthy):
    healthy.stop_daemon("n5")
    return healthy


def node(swarm):
    return swarm.world.store.view.nodes.require("n5")


def presence(swarm):
    return presence_of(node(swarm))


def seconds_until_down(swarm):
    return seconds_until(swarm.world, lambda: node(swarm).status.state is NodeState.DOWN)


def run_container(swarm, network):
    ids = {"node_id": "n1", "container_id": "c", "task_id": "t"}
    swarm.world.call(lambda tx: attach_container(tx, on(network), **ids))


def elsewhere(swarm, name="web"):
    return sum(task.node_id != "n5" for task in running(swarm.world, name))


def set_others(swarm, availability):
    for node_id in ("n1", "n2", "n3", "n4"):
        swarm.world.set_availability(node_id, availability)
    swarm.world.run(1)


def deploy_on_n5(swarm, spec):
    set_others(swarm, NodeAvailability.PAUSE)
    deploy(swarm.world, spec)
    set_others(swarm, NodeAvailability.ACTIVE)


def only_n5(world):
    """Return constraints that only n5 meets."""
    for node_id in ("n1", "n2", "n3", "n4"):
        world.set_label(node_id, "no")
    return ["node.labels.ok==yes"]


def signalled(swarm):
    return sorted(swarm.keepers["n5"].signals)


@pytest.mark.parametrize(("wanted", "granted"), [(1, 45), (45, 45), (120, 120), (9999, 300)])
def test_tasks_are_stopped_and_replaced_after_the_lease(healthy, wanted, granted):
    healthy.stop_daemon("n5", wanted)
    assert node(healthy).status.lease.duration == granted * 10**9
    assert granted - 1 < seconds_until_down(healthy) < granted + 2
    assert node(healthy).status.message.endswith("its lease has ended")
    assert not signalled(healthy)
    assert seconds_until(healthy.world, lambda: elsewhere(healthy) == 5) < 6
    assert signalled(healthy) == [("web", "TERM")]


@pytest.mark.parametrize(("is_stubborn", "seconds"), [(False, 0), (True, 100)])
def test_a_replacement_waits_for_as_long_as_its_predecessor_runs(healthy, is_stubborn, seconds):
    deploy_on_n5(healthy, labelled(healthy.world.spec("db"), {"overswarm.grace": "100"}))
    healthy.stop_daemon("n5")
    healthy.keepers["n5"].stubborn = {"db"} if is_stubborn else set()
    seconds_until_down(healthy)
    assert seconds < seconds_until(healthy.world, lambda: elsewhere(healthy, "db")) < seconds + 7
    kill = [("db", "KILL")] if is_stubborn else []
    assert signalled(healthy) == [*kill, ("db", "TERM"), ("web", "TERM")]


@pytest.mark.parametrize(("lease", "down_after"), [(0, 15), (120, 120)])
def test_after_a_crash_a_replica_is_replaced_without_running_twice(healthy, lease, down_after):
    old = container_on(healthy, "n5")
    healthy.crash_daemon("n5", lease)
    healthy.keepers["n5"].stubborn = {"web"}
    if lease:
        healthy.world.run(20)
        assert presence(healthy) is Presence.STOPPED
        down_after -= 20
    assert down_after - 7 < seconds_until_down(healthy) < down_after + 4
    assert 10 < seconds_until(healthy.world, lambda: elsewhere(healthy) == 5) < 17
    assert old.state is TaskState.SHUTDOWN


def test_a_lease_holds_although_its_request_was_not_stored_in_time(healthy):
    healthy.world.latency = 4000
    healthy.world.loop.spawn(healthy.world.store.transact(lambda tx: add_label(tx, "n1")))
    healthy.stop_daemon("n5", patience=3)
    healthy.world.run(35)
    healthy.world.latency = 0
    assert presence(healthy) is Presence.STOPPED


def add_label(tx, node_id):
    old = tx.nodes.require(node_id)
    annotations = model.Annotations(labels={"changed": "yes"})
    tx.update(replace(old, spec=replace(old.spec, annotations=annotations)))


@pytest.mark.parametrize("latency", [0, 200])
def test_nothing_else_ends_it_and_a_daemon_that_returns_keeps_its_tasks(healthy, latency):
    world = healthy.world
    container = container_on(healthy, "n5")
    world.latency = latency
    healthy.stop_daemon("n5")
    world.latency = 0
    run_container(healthy, "blue")
    world.update("web", lambda spec: scaled(spec, 6))
    world.agents.end(container_on(healthy, "n1"))
    world.remove("agent")
    world.run(43)
    assert presence(healthy) is Presence.STOPPED
    healthy.connect("n5")
    world.run(100)
    assert container_on(healthy, "n5") is container
    assert node(healthy).status.lease is None


def test_a_new_leader_continues_the_lease_and_the_stop(healthy):
    healthy.stop_daemon("n5", 120)
    healthy.keepers["n5"].stubborn = {"web"}
    healthy.world.run(60)
    healthy.resign()
    healthy.lead()
    assert 53 < seconds_until_down(healthy) < 58
    seconds_until(healthy.world, lambda: signalled(healthy))
    healthy.resign()
    healthy.lead()
    assert 5 < seconds_until(healthy.world, lambda: elsewhere(healthy) == 5) < 10
    assert signalled(healthy) == [("web", "KILL"), ("web", "TERM")]


def test_it_ends_when_the_host_dies_but_not_in_a_short_outage(swarm):
    swarm.unreachable.add("n5")
    swarm.world.run(12)
    swarm.unreachable.clear()
    swarm.world.run(5)
    swarm.unreachable.add("n5")
    assert 13 < seconds_until_down(swarm) < 19
    assert node(swarm).status.message.endswith("its host does not answer")
    assert seconds_until(swarm.world, lambda: elsewhere(swarm) == 5) < 3


def test_a_drain_ends_it_and_stops_all_tasks(swarm):
    swarm.world.run(15)
    swarm.drain("n5")
    assert node(swarm).status.message.endswith("the node is drained")
    assert seconds_until(swarm.world, lambda: elsewhere(swarm) == 5) < 3
    assert signalled(swarm) == [("agent", "TERM"), ("web", "TERM")]
    swarm.world.run(3)
    assert node(swarm).status.lease is None


@pytest.mark.parametrize("seconds", [0, 20])
def test_the_tasks_of_a_removed_node_are_stopped(healthy, monkeypatch, seconds):
    swarm = healthy
    swarm.crash_daemon("n5", 45)
    swarm.world.run(seconds)
    # The world's checker knows a fixed set of nodes.
    monkeypatch.setattr(swarm.world.checker, "check", lambda _: None)
    swarm.world.call(lambda tx: remove_node(tx, "n5", {}, force=not seconds))
    swarm.world.run(3)
    assert signalled(swarm) == [("agent", "TERM"), ("web", "TERM")]


def test_a_task_that_was_deleted_is_stopped(swarm, monkeypatch):
    monkeypatch.setattr(swarm.world.checker, "check", lambda _: None)  # It forbids the deletion.
    seconds_until_down(swarm)
    (task,) = [task for task in running(swarm.world, "agent") if task.node_id == "n5"]
    swarm.world.call(lambda tx: delete_task(tx, tx.tasks.require(task.id)))
    assert seconds_until(swarm.world, lambda: ("agent", "TERM") in signalled(swarm)) < 3


def test_only_tasks_with_a_prepared_replacement_are_stopped(healthy):
    spec = healthy.world.spec
    deploy(healthy.world, spec("pinned", constraints=only_n5(healthy.world)))
    deploy_on_n5(healthy, spec("once", condition="none"))
    deploy_on_n5(healthy, labelled(spec("sticky", volume="data"), {STICKY_LABEL: "true"}))
    deploy(healthy.world, spec("crowded", replicas=5, gpus=1))
    deploy_on_n5(healthy, spec("paused"))
    deploy(healthy.world, spec("paused", behaviour="rejected"))
    healthy.stop_daemon("n5")
    healthy.world.run(200)
    assert signalled(healthy) == [("web", "TERM")]
    healthy.world.release("sticky", 1, "n1")
    healthy.world.remove("once")
    assert seconds_until(healthy.world, lambda: elsewhere(healthy, "sticky")) < 10
    assert signalled(healthy) == [("once", "TERM"), ("sticky", "TERM"), ("web", "TERM")]


def test_daemons_that_stop_together_keep_their_tasks_until_one_returns(healthy):
    for node_id in ("n1", "n2", "n3", "n4", "n5"):
        healthy.stop_daemon(node_id)
    healthy.world.run(2000)
    assert not any(keeper.signals for keeper in healthy.keepers.values())
    healthy.connect("n1")
    assert seconds_until(healthy.world, lambda: signalled(healthy)) < 40


def test_a_host_that_is_reachable_again_stops_its_replaced_tasks(swarm):
    swarm.unreachable.add("n5")
    seconds_until(swarm.world, lambda: elsewhere(swarm) == 5)
    swarm.unreachable.clear()
    assert seconds_until(swarm.world, lambda: signalled(swarm)) < 7


def test_a_node_without_a_keeper_gets_its_lease_but_no_orders(healthy):
    healthy.without_keeper.add("n5")
    healthy.stop_daemon("n5")
    assert 45 < seconds_until(healthy.world, lambda: elsewhere(healthy) == 5) < 50
    assert not signalled(healthy)


def test_a_stored_lease_does_not_outlive_a_node_without_a_keeper(healthy):
    healthy.without_keeper.add("n5")
    healthy.stop_daemon("n5")
    healthy.resign()
    lease = model.NodeLease()
    down = model.NodeStatus(state=NodeState.DOWN, lease=lease)
    healthy.world.edit_node("n5", lambda it: replace(it, status=down))
    healthy.lead()
    assert seconds_until(healthy.world, lambda: elsewhere(healthy) == 5) < 3


def container_on(swarm, node_id):
    (task,) = [task for task in running(swarm.world) if task.node_id == node_id]
    return swarm.world.agents.containers[task.id]


def test_an_update_of_a_replicated_service_goes_on(swarm):
    spec = swarm.world.spec("web", replicas=5)
    deploy(swarm.world, replace(spec, task=replace(spec.task, networks=(on("blue"),))))
    assert seconds_until(swarm.world, lambda: status(swarm.world) == "completed") < 90


def test_a_global_update_waits_for_the_node_and_names_it(swarm):
    world = swarm.world
    deploy(world, world.spec("agent", "global"))
    world.run(40)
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


def pin_two_replicas(swarm, **settings):
    """Run both replicas of ``db`` on n5, and return its tasks."""
    spec = swarm.world.spec("db", replicas=2, constraints=only_n5(swarm.world), **settings)
    deploy(swarm.world, replace(spec, task=replace(spec.task, networks=(on("blue"),))))
    return running(swarm.world, "db")


def listed(swarm, tasks):
    live = swarm.live_tasks()
    assert live.addresses == {"n5"}
    return [task.id in live.task_ids for task in tasks]


@pytest.mark.parametrize(
    ("condition", "in_lease", "afterwards"),
    [
        ("any", "SHUTDOWN", "SHUTDOWN"),
        ("on_failure", "RUNNING", "RUNNING"),
        ("none", "RUNNING", "RUNNING"),
    ],
)
def test_an_exit_is_stored_and_unlisted_but_no_exit_code_is_guessed(
    healthy, condition, in_lease, afterwards
):
    world = healthy.world
    tasks = pin_two_replicas(healthy, condition=condition)
    healthy.stop_daemon("n5")
    world.run(3)
    assert listed(healthy, tasks) == [True, True]
    end(world, tasks[0])
    for seconds, state in (6, in_lease), (50, afterwards):
        world.run(seconds)
        stored = world.store.view.tasks.require(tasks[0].id).status
        assert (stored.state.name, stored.err) == (state, EXITED)
        assert listed(healthy, tasks) == [False, True]
        healthy.resign()
        healthy.lead()


def test_a_job_that_finishes_without_its_daemon_and_cannot_move_runs_once(healthy):
    world = healthy.world
    world.create(world.spec("job", "job", constraints=only_n5(world)))
    seconds_until(world, lambda: running(world, "job"))
    (task,) = running(world, "job")
    healthy.stop_daemon("n5")
    end(world, task, TaskState.COMPLETE)
    world.run(60)
    assert world.store.view.tasks.require(task.id).status.err == EXITED
    healthy.connect("n5")
    world.run(30)
    assert [it.id for it in world.store.view.tasks.by_service("job")] == [task.id]
    assert count_tasks(world.store.view, "job").completed == 1


def test_a_task_that_succeeds_without_its_daemon_and_cannot_move_runs_once(healthy):
    world = healthy.world
    finished, other = pin_two_replicas(healthy, condition="on_failure")
    healthy.stop_daemon("n5")
    end(world, finished, TaskState.COMPLETE)
    world.run(60)
    healthy.connect("n5")
    world.run(30)
    assert {it.id for it in world.store.view.tasks.by_service("db")} == {finished.id, other.id}
    assert world.store.view.tasks.require(finished.id).status.state is TaskState.COMPLETE


def test_a_surplus_task_serves_through_the_lease_and_is_unlisted_before_its_stop(healthy):
    world = healthy.world
    tasks = pin_two_replicas(healthy)
    healthy.stop_daemon("n5")
    world.update("db", lambda spec: scaled(spec, 1))
    world.run(40)
    assert listed(healthy, tasks) == [True, True]
    seconds_until(world, lambda: sum(listed(healthy, tasks)) == 1)
    assert 1.9 < seconds_until(world, lambda: ("db", "TERM") in signalled(healthy)) < 3.1
    world.run(5)
    assert listed(healthy, tasks) == [task.id in world.agents.containers for task in tasks]


def test_services_that_end_do_not_wait_for_the_lease(swarm):
    swarm.world.remove("agent")
    swarm.world.update("web", lambda spec: scaled(spec, 0))
    swarm.world.run(6)
    assert signalled(swarm) == [("agent", "TERM"), ("web", "TERM")]
    assert swarm.live_tasks() == LiveTasks(addresses=frozenset({"n5"}))


def test_an_impaired_node_is_listed_unless_its_tasks_do_not_fit(healthy, monkeypatch):
    tasks = pin_two_replicas(healthy)
    assert healthy.live_tasks() == LiveTasks()
    healthy.impair("n5")
    end(healthy.world, tasks[0])
    healthy.world.run(2)
    assert listed(healthy, tasks) == [False, True]
    monkeypatch.setattr("manager.dispatcher.live_tasks.MAX_LISTED_TASKS", 1)
    healthy.world.run(2)
    assert healthy.live_tasks() == LiveTasks()


def test_a_large_cluster_gets_the_list_less_often(healthy, monkeypatch):
    monkeypatch.setattr("manager.dispatcher.keepers.NODES_PER_ROUND", 1)
    healthy.impair("n5")
    seconds_until(healthy.world, lambda: healthy.live_tasks().addresses)
    healthy.impair("n4")
    assert 5 < seconds_until(healthy.world, lambda: "n4" in healthy.live_tasks().addresses) < 7


def test_restored_managers_send_orders_but_list_nothing(swarm):
    swarm.resign()
    description = replace(node(swarm).description, engine=model.EngineDescription())
    swarm.world.call(lambda tx: tx.update(replace(node(swarm), description=description)))
    swarm.world.call(lambda tx: mark_unseen_nodes(tx, "n1"))
    assert is_unseen(node(swarm))
    swarm.lead()
    seconds_until(swarm.world, lambda: elsewhere(swarm) == 5)
    assert signalled(swarm) == [("web", "TERM")]
    assert swarm.live_tasks() == LiveTasks()
