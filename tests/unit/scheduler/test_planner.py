"""Tests of planning the tasks of a service."""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.cluster.tasks import job_iteration
from manager.scheduler.planner import (
    MAX_NEW_SLOTS,
    MAX_RESTART_DELAY,
    RESTART_DELAY,
    SECOND,
    ServicePlan,
    plan_service,
)
from manager.store import StoreObject, View
from manager.store.state import StoreState
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import InvalidArgumentError
from swarm.model import (
    Annotations,
    EngineDescription,
    GenericRuntimeSpec,
    JobStatus,
    Meta,
    Node,
    NodeAvailability,
    NodeDescription,
    NodeRole,
    NodeSpec,
    NodeState,
    NodeStatus,
    Platform,
    PluginDescription,
    ReplicatedJob,
    ReplicatedService,
    Resources,
    Service,
    ServiceSpec,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
    Version,
)
from swarm.scheduler.constraints import MAX_PREFERENCES, has_platform, parse, satisfies, spread_keys

NOW = 1_000 * SECOND


def node(name: str, state: NodeState = NodeState.READY, **fields: object) -> Node:
    return Node(
        id=name,
        status=NodeStatus(state=state),
        spec=NodeSpec(**fields),  # type: ignore[arg-type]  # test shorthand
    )


def service(replicas: int | None = 3, **spec: object) -> Service:
    return Service(
        id="svc",
        spec=ServiceSpec(
            annotations=Annotations(name="web"),
            replicated=None if replicas is None else ReplicatedService(replicas=replicas),
            global_=b"" if replicas is None else None,
            **spec,  # type: ignore[arg-type]  # test shorthand
        ),
        spec_version=Version(index=7),
    )


class Simulation:
    """A simulated cluster that carries out plans at once."""

    def __init__(self, *items: StoreObject) -> None:
        self.state = StoreState()
        self.cluster = View(self.state)
        self.made = 0
        self.put(*items)

    def put(self, *items: StoreObject) -> None:
        for item in items:
            table = self.state.table_of(item)
            table.replace(table.get(item.id), item)

    def drop(self, item: StoreObject) -> None:
        self.state.table_of(item).replace(item, None)

    @property
    def service(self) -> Service:
        return self.cluster.services.require("svc")

    def plan(self, now: int = NOW) -> ServicePlan:
        return plan_service(self.cluster, self.service, now)

    def carry_out(self, plan: ServicePlan, *, starts: bool = True) -> None:
        for task_id in plan.shutdown:
            self.end(task_id, TaskState.SHUTDOWN)
        for task_id in plan.release:
            self.drop(self.cluster.tasks.require(task_id))
        if plan.waiting is not None:
            self.made += 1
            slot, reason = plan.waiting
            status = TaskStatus(state=TaskState.PENDING, err=reason)
            self.put(Task(id=f"t{self.made}", service_id="svc", slot=slot, status=status))
        for placement in plan.place:
            self.made += 1
            state = TaskState.RUNNING if starts else TaskState.ASSIGNED
            self.put(
                Task(
                    id=f"t{self.made}",
                    meta=Meta(created_at=self.made),
                    service_id="svc",
                    slot=placement.slot,
                    node_id=placement.node_id,
                    spec=self.service.spec.task,
                    spec_version=self.service.spec_version,
                    desired_state=TaskState.RUNNING,
                    status=TaskStatus(state=state, timestamp=NOW),
                    job_iteration=job_iteration(self.service),
                )
            )

    def end(self, task_id: str, desired: TaskState, state: TaskState = TaskState.SHUTDOWN) -> None:
        task = self.cluster.tasks.require(task_id)
        down = self.cluster.nodes.require(task.node_id).status.state is NodeState.DOWN
        over = task.status.state > TaskState.RUNNING
        status = task.status if down or over else replace(task.status, state=state)
        self.put(replace(task, desired_state=desired, status=status))

    def settle(self, rounds: int = 50) -> None:
        """Plan and carry out until there is nothing to do."""
        for _ in range(rounds):
            plan = self.plan()
            if plan == ServicePlan():
                return
            self.carry_out(plan)
        raise AssertionError(f"never settles: {plan}")

    def running(self) -> list[Task]:
        return [
            task
            for task in self.cluster.tasks
            if task.desired_state is TaskState.RUNNING and task.status.state is TaskState.RUNNING
        ]

    def load(self) -> Counter[str]:
        return Counter(task.node_id for task in self.running())


def test_replicas_are_spread_evenly() -> None:
    simulation = Simulation(node("a"), node("b"), node("c"), service(7))
    simulation.settle()
    assert sorted(task.slot for task in simulation.running()) == list(range(1, 8))
    assert sorted(simulation.load().values()) == [2, 2, 3]


def test_tasks_of_a_lost_node_are_moved() -> None:
    simulation = Simulation(node("a"), node("b"), node("c"), service(6))
    simulation.settle()
    gone = [task.id for task in simulation.running() if task.node_id == "c"]
    simulation.put(node("c", NodeState.DOWN))
    plan = simulation.plan()
    assert sorted(plan.shutdown) == sorted(gone)
    assert len(plan.place) == 2
    simulation.settle()
    simulation.put(node("c"))
    assert simulation.plan() == ServicePlan()
    assert simulation.load() == {"a": 3, "b": 3}


def test_tasks_of_a_removed_node_are_moved() -> None:
    simulation = Simulation(node("a"), node("b"), service(2))
    simulation.settle()
    simulation.drop(node("b"))
    assert [placement.node_id for placement in simulation.plan().place] == ["a"]


@pytest.mark.parametrize("state", [NodeState.UNKNOWN, NodeState.DISCONNECTED])
def test_tasks_stay_on_disconnected_nodes(state: NodeState) -> None:
    simulation = Simulation(node("a"), node("b"), service(2))
    simulation.settle()
    simulation.put(node("b", state))
    assert simulation.plan() == ServicePlan()


def test_tasks_stay_on_paused_nodes_but_not_on_drained_ones() -> None:
    simulation = Simulation(node("a"), node("b"), service(2))
    simulation.settle()
    simulation.put(node("b", availability=NodeAvailability.PAUSE))
    assert simulation.plan() == ServicePlan()
    simulation.put(node("b", availability=NodeAvailability.DRAIN))
    simulation.settle()
    assert simulation.load() == {"a": 2}


def test_scaling_down_removes_the_highest_slots() -> None:
    simulation = Simulation(node("a"), service(4))
    simulation.settle()
    simulation.put(service(1))
    plan = simulation.plan()
    assert {simulation.cluster.tasks.require(each).slot for each in plan.release} == {2, 3, 4}
    simulation.settle()
    assert len(simulation.cluster.tasks) == 1


def test_surplus_task_in_a_slot_is_removed() -> None:
    simulation = Simulation(node("a"), service(1))
    simulation.settle()
    (task,) = simulation.running()
    simulation.put(
        replace(task, id="x", meta=Meta(created_at=0), status=TaskStatus(state=TaskState.ASSIGNED))
    )
    assert simulation.plan().release == ["x"]


def test_global_service_has_a_task_on_every_node() -> None:
    simulation = Simulation(node("a"), node("b"), service(None))
    simulation.settle()
    assert simulation.load() == {"a": 1, "b": 1}
    simulation.put(node("c"))
    simulation.settle()
    assert simulation.load() == {"a": 1, "b": 1, "c": 1}
    simulation.put(node("b", NodeState.DOWN))
    plan = simulation.plan()
    assert (len(plan.release), plan.place) == (1, [])


def test_cluster_without_nodes() -> None:
    """The user is told why nothing runs, until something does."""
    simulation = Simulation(service(3))
    assert simulation.plan().waiting == (1, "no suitable node")
    simulation.settle()
    simulation.put(node("a", NodeState.DOWN))
    simulation.settle()
    (task,) = simulation.cluster.tasks
    assert (task.slot, task.status.state) == (1, TaskState.PENDING)
    assert task.status.err == "no suitable node (1 node not available for new tasks)"
    simulation.put(node("a"))
    simulation.settle()
    assert [each.slot for each in simulation.cluster.tasks] == [1, 2, 3]
    assert len(simulation.running()) == 3


def job(completions: int | None, at_once: int = 0, iteration: int = 0) -> Service:
    """A job with so many completions; None for one on every node."""
    size = ReplicatedJob(max_concurrent=at_once, total_completions=completions or 0)
    status = JobStatus(job_iteration=Version(index=iteration))
    made = service()
    spec = replace(
        made.spec,
        replicated=None,
        replicated_job=None if completions is None else size,
        global_job=b"" if completions is None else None,
    )
    return replace(made, spec=spec, job_status=status)


def finish(simulation: Simulation, state: TaskState = TaskState.COMPLETE) -> int:
    """Let everything that runs end; return how much that was."""
    running = simulation.running()
    for task in running:
        simulation.end(task.id, TaskState.RUNNING, state)
    return len(running)


def test_a_job_runs_its_tasks_once_and_not_too_many_at_a_time() -> None:
    simulation = Simulation(node("a"), node("b"), job(5, at_once=2))
    ended = []
    for _ in range(4):
        simulation.settle()
        ended.append(finish(simulation))
    assert ended == [2, 2, 1, 0]
    assert sorted(each.slot for each in simulation.cluster.tasks) == [1, 2, 3, 4, 5]
    simulation.put(job(5, at_once=5, iteration=1))
    simulation.settle()
    assert len(simulation.running()) == 5, "it was updated"


def test_only_failed_tasks_of_a_job_are_repeated() -> None:
    simulation = Simulation(node("a"), job(1))
    simulation.settle()
    finish(simulation, TaskState.FAILED)
    assert simulation.plan().next_time == NOW + RESTART_DELAY
    simulation.carry_out(simulation.plan(NOW + RESTART_DELAY))
    assert finish(simulation) == 1
    assert simulation.plan(NOW + 100 * RESTART_DELAY) == ServicePlan()


def test_a_global_job_runs_once_on_every_node() -> None:
    simulation = Simulation(node("a"), node("b"), job(None))
    simulation.settle()
    assert simulation.load() == {"a": 1, "b": 1}
    finish(simulation)
    simulation.put(node("b", NodeState.DOWN))
    simulation.settle()
    simulation.put(node("b"), node("c"))
    simulation.settle()
    assert simulation.load() == {"c": 1}


def agent(name: str, *runtimes: str, memory: int = 0) -> Node:
    """A node with our agent."""
    plugins = tuple(PluginDescription(type="Runtime", name=each) for each in runtimes)
    engine = EngineDescription(labels={AGENT_VERSION_LABEL: "1"}, plugins=plugins)
    return replace(
        node(name),
        description=NodeDescription(engine=engine, resources=Resources(memory_bytes=memory)),
    )


IMAGE = TaskSpec(container=specs_pb2.ContainerSpec(image="nginx").SerializeToString())


def test_images_run_where_an_engine_is() -> None:
    simulation = Simulation(
        agent("a", "process"), agent("b", "process", "container"), node("c"), service(4, task=IMAGE)
    )
    simulation.settle()
    assert simulation.load() == {"b": 2, "c": 2}
    command = TaskSpec(generic=GenericRuntimeSpec(kind="process"))
    simulation.put(replace(service(4, task=command), spec_version=Version(index=8)))
    simulation.settle()
    assert simulation.load() == {"a": 2, "b": 2}


def test_without_an_engine_the_user_learns_what_to_install() -> None:
    simulation = Simulation(agent("a", "process"), agent("b"), service(1, task=IMAGE))
    assert simulation.plan().waiting == (
        1,
        "no suitable node (no container engine on 2 nodes: install Docker or Podman there)",
    )


def test_a_rejected_task_goes_to_another_node_at_once() -> None:
    simulation = Simulation(node("a"), node("b"), node("c"), service(1))
    tried = []
    for _ in range(3):
        plan = simulation.plan()
        simulation.carry_out(plan, starts=False)
        tried += [each.node_id for each in plan.place]
        simulation.end(f"t{simulation.made}", TaskState.RUNNING, TaskState.REJECTED)
    assert tried == ["a", "b", "c"]
    plan = simulation.plan()
    assert (plan.place, plan.next_time) == ([], NOW + 4 * RESTART_DELAY)


def test_tasks_are_spread_over_groups_of_nodes_first() -> None:
    """Two racks in one room, one in another: half of the tasks run in each room."""
    placement = specs_pb2.Placement()
    for key in ("node.labels.room", "node.labels.rack"):
        placement.preferences.add().spread.spread_descriptor = key
    nodes = [
        node(name, annotations=Annotations(labels={"room": name[0], "rack": name[:2]}))
        for name in ("a1x", "a1y", "a2x", "b1x")
    ]
    spec = TaskSpec(placement=placement.SerializeToString())
    simulation = Simulation(*nodes, service(8, task=spec))
    simulation.settle()
    assert simulation.load() == {"a1x": 1, "a1y": 1, "a2x": 2, "b1x": 4}


def test_reservations_are_respected() -> None:
    needs = types_pb2.ResourceRequirements(reservations=types_pb2.Resources(memory_bytes=400))
    spec = TaskSpec(resources=needs.SerializeToString())
    nodes = agent("a", "container", memory=1000), agent("b", "container", memory=500)
    simulation = Simulation(*nodes, service(5, task=spec))
    plan = simulation.plan()
    assert sorted(each.node_id for each in plan.place) == ["a", "a", "b"]
    assert plan.waiting == (4, "no suitable node (insufficient resources on 2 nodes)")


def test_global_services_respect_reservations() -> None:
    needs = types_pb2.ResourceRequirements(reservations=types_pb2.Resources(memory_bytes=400))
    spec = TaskSpec(resources=needs.SerializeToString())
    nodes = agent("a", "container", memory=1000), agent("b", "container", memory=300)
    plan = Simulation(*nodes, service(None, task=spec)).plan()
    assert [each.node_id for each in plan.place] == ["a"]
    assert plan.waiting == (0, "no suitable node (insufficient resources on 1 node)")


class TestRestarts:
    def test_delay_doubles_up_to_a_minute(self) -> None:
        simulation = Simulation(node("a"), service(1))
        simulation.settle()
        pauses = []
        for _ in range(6):
            (task,) = simulation.running()
            simulation.end(task.id, TaskState.RUNNING, TaskState.FAILED)
            plan = simulation.plan()
            assert plan.place == []
            assert plan.next_time is not None
            pauses.append(plan.next_time - NOW)
            simulation.carry_out(simulation.plan(plan.next_time))
        assert pauses[:3] == [RESTART_DELAY, 2 * RESTART_DELAY, 4 * RESTART_DELAY]
        assert pauses[-1] == MAX_RESTART_DELAY

    @pytest.mark.parametrize(
        ("condition", "state", "again"),
        [
            (specs_pb2.RESTART_CONDITION_ANY, TaskState.COMPLETE, True),
            (specs_pb2.RESTART_CONDITION_ON_FAILURE, TaskState.COMPLETE, False),
            (specs_pb2.RESTART_CONDITION_ON_FAILURE, TaskState.FAILED, True),
            (specs_pb2.RESTART_CONDITION_NONE, TaskState.FAILED, False),
        ],
    )
    def test_restart_condition(self, condition: int, state: TaskState, again: bool) -> None:
        policy = specs_pb2.RestartPolicy(condition=condition)  # type: ignore[arg-type]  # same numbers
        policy.delay.FromSeconds(1)
        simulation = Simulation(
            node("a"), service(1, task=TaskSpec(restart=policy.SerializeToString()))
        )
        simulation.settle()
        (task,) = simulation.running()
        simulation.end(task.id, TaskState.RUNNING, state)
        assert simulation.plan().next_time == (NOW + SECOND if again else None)

    def test_maximum_number_of_attempts(self) -> None:
        policy = specs_pb2.RestartPolicy(
            condition=specs_pb2.RESTART_CONDITION_ANY, max_attempts=2
        ).SerializeToString()
        simulation = Simulation(node("a"), service(1, task=TaskSpec(restart=policy)))
        simulation.settle()
        for _ in range(3):
            (task,) = simulation.running()
            simulation.end(task.id, TaskState.RUNNING, TaskState.FAILED)
            simulation.carry_out(simulation.plan(NOW + MAX_RESTART_DELAY))
        assert simulation.running() == []
        assert simulation.plan(NOW + MAX_RESTART_DELAY) == ServicePlan()


class TestUpdates:
    @staticmethod
    def changed(simulation: Simulation, **update: int) -> None:
        config = specs_pb2.UpdateConfig(**update).SerializeToString() if update else None  # type: ignore[arg-type]  # test shorthand
        spec = replace(simulation.service.spec, task=TaskSpec(force_update=1), update=config)
        simulation.put(replace(simulation.service, spec=spec, spec_version=Version(index=8)))

    def test_new_labels_do_not_replace_tasks(self) -> None:
        simulation = Simulation(node("a"), service(2))
        simulation.settle()
        spec = replace(
            simulation.service.spec, annotations=Annotations(name="web", labels={"a": "b"})
        )
        simulation.put(replace(simulation.service, spec=spec, spec_version=Version(index=8)))
        assert simulation.plan() == ServicePlan()

    @pytest.mark.parametrize(("parallelism", "simultaneous"), [(1, 1), (2, 2), (0, 4)])
    def test_parallelism(self, parallelism: int, simultaneous: int) -> None:
        simulation = Simulation(node("a"), node("b"), service(4))
        simulation.settle()
        self.changed(simulation, parallelism=parallelism, max_failure_ratio=1)
        low = 4
        for _ in range(50):
            plan = simulation.plan()
            if plan == ServicePlan():
                break
            simulation.carry_out(plan)
            low = min(low, len(simulation.running()))
        assert low == 4 - simultaneous
        assert all(task.spec.force_update == 1 for task in simulation.running())
        assert len(simulation.running()) == 4

    def test_delay_between_updates(self) -> None:
        simulation = Simulation(node("a"), service(2))
        simulation.settle()
        self.changed(simulation)
        config = specs_pb2.UpdateConfig(parallelism=1)
        config.delay.FromSeconds(10)
        spec = replace(simulation.service.spec, update=config.SerializeToString())
        simulation.put(replace(simulation.service, spec=spec))
        simulation.carry_out(simulation.plan())  # the first is shut down
        simulation.carry_out(simulation.plan())  # and replaced
        plan = simulation.plan()
        assert (plan.shutdown, plan.next_time) == ([], NOW + 10 * SECOND)
        assert len(simulation.plan(NOW + 10 * SECOND).shutdown) == 1

    def test_start_first(self) -> None:
        simulation = Simulation(node("a"), node("b"), service(3))
        simulation.settle()
        self.changed(simulation, parallelism=1, order=specs_pb2.UPDATE_ORDER_START_FIRST)
        for _ in range(50):
            plan = simulation.plan()
            if plan == ServicePlan():
                break
            simulation.carry_out(plan)
            assert len(simulation.running()) in {3, 4}
        assert sorted(task.slot for task in simulation.running()) == [1, 2, 3]
        assert all(task.spec.force_update == 1 for task in simulation.running())

    def test_tasks_stay_spread_with_start_first(self) -> None:
        simulation = Simulation(node("a"), node("b"), node("c"), service(3))
        simulation.settle()
        self.changed(simulation, order=specs_pb2.UPDATE_ORDER_START_FIRST)
        simulation.settle()
        assert simulation.load() == {"a": 1, "b": 1, "c": 1}

    def test_next_update_waits_until_the_new_task_runs(self) -> None:
        simulation = Simulation(node("a"), service(2))
        simulation.settle()
        self.changed(simulation)
        simulation.carry_out(simulation.plan())  # the first is shut down
        simulation.carry_out(simulation.plan(), starts=False)
        plan = simulation.plan()
        assert (plan.shutdown, plan.place) == ([], [])


class TestConstraints:
    NODE = replace(
        node("n1", annotations=Annotations(labels={"disk": "ssd"})),
        description=NodeDescription(
            hostname="w1", platform=Platform(architecture="x86_64", os="linux")
        ),
        role=NodeRole.WORKER,
    )

    @pytest.mark.parametrize(
        ("text", "expected"),
        [
            ("node.role==worker", True),
            ("node.role != worker", False),
            ("node.hostname==W1", True),
            ("node.id==n2", False),
            ("node.labels.disk==ssd", True),
            ("node.labels.disk!=hdd", True),
            ("node.labels.rack==1", False),
            ("engine.labels.a==b", False),
            ("node.platform.os==linux", True),
            ("node.colour==red", False),
            ("nonsense", False),
        ],
    )
    def test_expressions(self, text: str, expected: bool) -> None:
        placement = specs_pb2.Placement(constraints=[text]).SerializeToString()
        assert satisfies(placement, self.NODE) is expected

    def test_platforms(self) -> None:
        for architecture, expected in (
            ("x86_64", True),
            ("amd64", True),
            ("", True),
            ("arm64", False),
        ):
            placement = specs_pb2.Placement()
            placement.platforms.add(architecture=architecture, os="linux")
            assert has_platform(placement.SerializeToString(), self.NODE) is expected

    @given(st.text(max_size=40))
    def test_arbitrary_text_raises_only_invalid_argument_errors(self, text: str) -> None:
        with contextlib.suppress(InvalidArgumentError):
            key, _, value = parse(text)
            assert key
            assert value

    def test_maximum_per_node(self) -> None:
        placement = specs_pb2.Placement(max_replicas=1).SerializeToString()
        simulation = Simulation(
            node("a"), node("b"), service(5, task=TaskSpec(placement=placement))
        )
        plan = simulation.plan()
        assert sorted(each.node_id for each in plan.place) == ["a", "b"]


@given(st.data())
def test_every_slot_has_one_task_after_random_changes(data: st.DataObject) -> None:
    names = ["a", "b", "c", "d"]
    simulation = Simulation(*map(node, names), service(3))
    for _ in range(data.draw(st.integers(1, 6))):
        kind = data.draw(st.sampled_from(["node", "crash", "scale", "act"]))
        if kind == "node":
            state = data.draw(st.sampled_from([NodeState.READY, NodeState.DOWN]))
            availability = data.draw(st.sampled_from(list(NodeAvailability)))
            simulation.put(
                node(data.draw(st.sampled_from(names)), state, availability=availability)
            )
        elif kind == "scale":
            replicas = ReplicatedService(replicas=data.draw(st.integers(0, 6)))
            spec = replace(simulation.service.spec, replicated=replicas)
            simulation.put(replace(simulation.service, spec=spec))
        elif kind == "crash" and simulation.running():
            task = data.draw(st.sampled_from(simulation.running()))
            if simulation.cluster.nodes.require(task.node_id).status.state is NodeState.READY:
                simulation.end(task.id, TaskState.RUNNING, TaskState.FAILED)
        else:
            simulation.carry_out(simulation.plan())
    for _ in range(50):
        plan = simulation.plan(NOW + 10 * MAX_RESTART_DELAY)
        if plan == ServicePlan():
            break
        simulation.carry_out(plan)
    assert simulation.plan(NOW + 10 * MAX_RESTART_DELAY) == ServicePlan()
    good = [
        task
        for task in simulation.running()
        if simulation.cluster.nodes.require(task.node_id).status.state is NodeState.READY
    ]
    assert simulation.service.spec.replicated is not None
    slots = list(range(1, simulation.service.spec.replicated.replicas + 1))
    takes = [
        each.id
        for each in simulation.cluster.nodes
        if each.status.state is NodeState.READY
        and each.spec.availability is NodeAvailability.ACTIVE
    ]
    if takes:
        assert sorted(task.slot for task in good) == slots


def test_a_plan_for_a_huge_job_is_small() -> None:
    """An earlier release may have stored such a job."""
    simulation = Simulation(node("a"), job(0, at_once=1 << 62))
    assert len(simulation.plan().place) == MAX_NEW_SLOTS


def test_a_large_service_is_placed_by_several_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manager.scheduler.planner.MAX_NEW_SLOTS", 2)
    simulation = Simulation(node("a"), service(5))
    assert [each.slot for each in simulation.plan().place] == [1, 2]
    simulation.settle()
    assert sorted(each.slot for each in simulation.running()) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("invalid", ["node.role==manager", " node.id"])
def test_an_invalid_preference_is_ignored_and_the_others_apply(invalid: str) -> None:
    placement = specs_pb2.Placement()
    for key in (invalid, "node.labels.zone"):
        placement.preferences.add().spread.spread_descriptor = key
    spec = TaskSpec(placement=placement.SerializeToString())
    assert spread_keys(spec.placement) == ("node.labels.zone",)
    assert len(Simulation(node("a"), service(2, task=spec)).plan().place) == 2


def test_the_limit_on_preferences_also_applies_to_services_of_earlier_releases() -> None:
    placement = specs_pb2.Placement()
    for _ in range(MAX_PREFERENCES + 1):
        placement.preferences.add().spread.spread_descriptor = "node.id"
    assert len(spread_keys(placement.SerializeToString())) == MAX_PREFERENCES
