"""The life of a service task, with fakes for session, networks and runtime."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, create_autospec, patch

import pytest
from google.protobuf.any_pb2 import Any as Packed
from support.samples.networks import current_networks
from support.waiting import until

from agent.config import Options
from agent.engines.host import EnginePhase, EngineState, HostEngine
from agent.engines.plugins import Plugins
from agent.networks import Attachment, AttachRequest, ServiceConfig, Stage
from agent.ports.allowlist_filter import ClientFilter
from agent.runtime.spec import CommandError, Container, ContainerSpec, State
from agent.session.events import SessionPhase
from agent.status import StandaloneStatus
from agent.tasks import stop_signal
from agent.tasks.container import ContainerLostError, Observed, SlowStopError
from agent.tasks.host import ImageHost
from agent.tasks.process import ProcessContainer
from agent.tasks.runner import CLEANUP_SECONDS, QUIET_CLEANUP_ROUNDS, TaskRunner
from agent.tasks.silence import Holdup, Progress
from agent.tasks.spec import spec_digest, workload_id
from agent.tasks.start_limiter import StartLimiter
from agent.tasks.task import ServiceTask
from agent.tasks.timing import TaskTiming
from agent.watched import ChangedKeys, Changes
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.errors import ConflictError, HostError, NotFoundError
from swarm.model import (
    Annotations,
    Endpoint,
    GenericRuntimeSpec,
    Network,
    NetworkAttachment,
    PortConfig,
    PublishMode,
    Task,
    TaskReason,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from swarm.timing import DATAPLANE_TIMEOUT

ID = workload_id("t1")
FAST = TaskTiming(
    listen=0.05,
    health_report=3600,
    poll=0.001,
    propagation=0.01,
    successor=0.01,
    drain=0.1,
    grace=0.2,
)
RAN = ["ACCEPTED", "PREPARING", "READY", "STARTING", "RUNNING"]


def task(**changes: Any) -> Task:
    wrapper = Packed()
    wrapper.Pack(scheduler_pb2.Process(argv=["serve"]))
    spec = TaskSpec(generic=GenericRuntimeSpec(kind="process", payload=wrapper.SerializeToString()))
    base = Task(
        id="t1",
        service_id="s1",
        slot=1,
        service_annotations=Annotations(name="web"),
        spec=spec,
        status=TaskStatus(state=TaskState.ASSIGNED),
        desired_state=TaskState.RUNNING,
        networks=(NetworkAttachment(network=Network(id="net1"), addresses=("10.0.1.7/24",)),),
    )
    return replace(base, **changes)


@dataclass
class FakeSession:
    known: dict[str, Task] = field(default_factory=dict)
    log: list[TaskStatus] = field(default_factory=list)
    forgotten: list[str] = field(default_factory=list)
    changes: Changes = field(default_factory=Changes)
    changed_tasks: ChangedKeys = field(default_factory=ChangedKeys)
    has_all_tasks: bool = True
    phase: SessionPhase | None = SessionPhase.ACTIVE
    unconfirmed_services: frozenset[str] = frozenset()

    def task(self, task_id: str) -> Task | None:
        return self.known.get(task_id)

    def tasks(self) -> tuple[Task, ...]:
        return tuple(self.known.values())

    def report(self, task_id: str, status: TaskStatus) -> None:
        assert not self.log or status.state >= self.log[-1].state, "states never go down"
        self.log.append(status)

    def forget(self, task_id: str) -> None:
        self.forgotten.append(task_id)

    async def follow(self, _: Any) -> None:
        await asyncio.Event().wait()  # nobody asks for logs

    @property
    def states(self) -> list[str]:
        return list(dict.fromkeys(status.state.name for status in self.log))


@dataclass
class FakeNetworks:
    events: list[str]
    held: list[Attachment] = field(default_factory=list)
    error: Exception | None = None
    busy: int = 0
    alone: bool = False
    named: bool = False
    contested: bool = False
    portless_peers: str = ""
    balancing: Any = None
    hangs: bool = False
    is_stalled: bool = False
    is_catching_up: bool = False
    exited_tasks: set[str] = field(default_factory=set)
    withdrawn: set[str] = field(default_factory=set)
    confirmed: list[str] = field(default_factory=list)
    clients: Any = field(default_factory=lambda: create_autospec(ClientFilter, instance=True))

    connector = detacher = backends = ports = store = property(lambda self: self)

    async def attach_task(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        if self.error is not None:
            raise self.error
        attachment = Attachment(
            endpoint_id="e",
            attachment_id=task_id,
            network_id=assigned.network.id,
            target=request.target,
            container_id=request.container_id,
            container_name=request.container_name,
            netns=request.netns,
            interface="eth0",
            mac="02:42:0a:00:01:07",
            addresses=assigned.addresses,
            service=request.service,
        )
        self.held.append(attachment)
        self.events.append("attach")
        return attachment

    async def detach_container(self, container_id: str) -> None:
        await self.wait_if_stalled()
        if self.held:
            self.events.append("detach")
        self.held.clear()

    async def wait_if_stalled(self) -> None:
        if self.hangs:
            await asyncio.Future()

    def withdraw(self, attachments: list[Attachment]) -> None:
        self.withdrawn |= {attachment.endpoint_id for attachment in attachments}

    def confirm(self, container_id: str) -> None:
        self.confirmed.append(container_id)

    def set_balancing(self, container_id: str, options: Any) -> None:
        self.balancing = options

    def has_lost_address(self, task_id: str, assigned: Any) -> bool:
        return self.contested

    def announce_names(self, container_id: str) -> None:
        self.named = True

    def set_stage(self, container_id: str, stage: Stage) -> None:
        for index, each in enumerate(self.held):
            part = each.service or ServiceConfig()
            if part.stage is not stage:
                self.events.append(stage.value)
                self.held[index] = replace(each, service=replace(part, stage=stage))

    def set_portless(self, container_id: str, digest: str) -> None:
        self.held[:] = [
            replace(held, service=replace(held.service, portless=digest)) for held in self.held
        ]

    def has_only_portless_peers(self, container_id: str, digest: str) -> bool:
        return digest == self.portless_peers

    def attachments(self, container_id: str | None = None) -> list[Attachment]:
        return list(self.held)

    def task_container(self, task_id: str) -> str:
        return next((each.container_id for each in self.held), "")

    def has_other_backends(self, container_id: str, *, in_slot: bool = False) -> bool:
        return not self.alone

    async def count_connections(self, container_id: str) -> int:
        await self.wait_if_stalled()
        self.busy -= 1
        return max(self.busy, 0)


@dataclass
class FakeRuntime:
    events: list[str]
    workloads: dict[str, Container] = field(default_factory=dict)
    ends: dict[str, asyncio.Event] = field(default_factory=dict)
    start_error: Exception | None = None
    graces: list[float] = field(default_factory=list)
    ignores_signals: bool = False

    def list(self) -> tuple[Container, ...]:
        return tuple(self.workloads.values())

    def get(self, reference: str) -> Container:
        if reference not in self.workloads:
            raise NotFoundError(f"no such workload: {reference}")
        return self.workloads[reference]

    async def create(self, spec: ContainerSpec) -> Container:
        assert spec.id not in self.workloads
        self.events.append("create")
        self.ends[spec.id] = asyncio.Event()
        made = Container(spec=spec, state=State.CREATED, netns_path="/proc/1/ns/net")
        self.workloads[spec.id] = made
        return made

    async def set_addresses(self, reference: str, addresses: Any) -> None:
        assert list(addresses) == ["10.0.1.7"]

    async def start(self, reference: str) -> Container:
        if self.start_error is not None:
            self.end(reference, 127)
            raise self.start_error
        self.events.append("start")
        self.workloads[reference] = replace(self.get(reference), state=State.RUNNING, pid=42)
        return self.workloads[reference]

    async def wait(self, reference: str) -> int:
        self.get(reference)
        await self.ends.setdefault(reference, asyncio.Event()).wait()
        return self.get(reference).exit_code or 0

    async def stop(self, reference: str, *, signal: int = 15, grace: float = 10.0) -> int:
        self.events.append("stop")
        self.graces.append(grace)
        if self.ignores_signals:
            return await self.wait(reference)
        self.end(reference, 143)
        return 143

    async def remove(self, reference: str, *, force: bool = False) -> None:
        self.get(reference)
        self.events.append("remove")
        del self.workloads[reference]

    def end(self, reference: str, code: int) -> None:
        self.workloads[reference] = replace(
            self.workloads[reference], state=State.EXITED, exit_code=code, pid=0
        )
        self.ends.setdefault(reference, asyncio.Event()).set()


class RunnerRig:
    def __init__(self) -> None:
        self.events: list[str] = []
        self.session = FakeSession()
        self.networks = FakeNetworks(self.events)
        self.runtime = FakeRuntime(self.events)
        self.listening = lambda netns, _: {4} if netns == "/proc/1/ns/net" else set()
        nowhere = Path("/nowhere")
        engine = HostEngine(nowhere)
        engine.state.set(EngineState(phase=EnginePhase.ABSENT, since=float("inf")))
        self.host = ImageHost(
            settings=Options(run_dir=nowhere, state_dir=nowhere, hostname="w1"),
            node_id="n1",
            session=self.session,
            networks=current_networks(self.networks),
            plugins=Plugins(nowhere, nowhere, engine, StandaloneStatus()),
            engine=engine,
            images=None,
        )

    @contextlib.asynccontextmanager
    async def start(self, seconds: float = 60) -> AsyncIterator[TaskRunner]:
        runner = TaskRunner(
            self.host,
            self.runtime,  # type: ignore[arg-type]
            # Connections that are going to end get all the time they need, also on a busy machine.
            timing=replace(FAST, drain=60) if 0 < self.networks.busy < 10 else FAST,
            listening=self.listening,
        )
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
            running = group.create_task(runner.run())
            yield runner
            running.cancel()

    def assign(self, assigned: Task) -> None:
        self.session.known[assigned.id] = assigned
        self.session.changed_tasks.add(assigned.id)
        self.session.changes.notify()

    def remove(self, task_id: str) -> None:
        del self.session.known[task_id]
        self.session.changed_tasks.add(task_id)
        self.session.changes.notify()

    async def reached(self, state: str) -> None:
        await until(lambda: bool(self.session.log) and self.session.log[-1].state.name == state)


@pytest.fixture
def world() -> RunnerRig:
    return RunnerRig()


async def test_a_task_runs_and_is_announced_once_it_listens(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        assert world.session.states == RAN
        assert world.events == ["create", "attach", "start", "serving"]
        container = world.session.log[-1].container
        assert container is not None
        assert (container.container_id, container.pid) == (ID, 42)


async def test_a_task_that_does_not_listen_yet_has_only_its_names(
    world: RunnerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.listening = lambda *_: set()
    monkeypatch.setitem(globals(), "FAST", replace(FAST, listen=3600))
    async with world.start():
        world.assign(task())
        await until(lambda: world.networks.named)
        assert "serving" not in world.events


async def test_a_task_that_never_listens_is_announced_after_a_while(world: RunnerRig) -> None:
    world.listening = lambda *_: set()
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        assert world.events[-1] == "serving"


class Polls:
    """A command that does not listen until ``versions`` is set."""

    def __init__(self, world, monkeypatch, **timing):
        self.count = 0
        self.versions = set()
        world.listening = self
        monkeypatch.setitem(globals(), "FAST", replace(FAST, **timing))

    def __call__(self, *_):
        self.count += 1
        return self.versions


@pytest.mark.parametrize("meanwhile", ["its endpoints vanish", "the agent restarts"])
async def test_a_task_that_crashes_before_it_listens_never_runs(world, monkeypatch, meanwhile):
    Polls(world, monkeypatch, listen=3600)
    async with contextlib.AsyncExitStack() as agent:
        await agent.enter_async_context(world.start())
        world.assign(task())
        await until(lambda: world.networks.named)
        if meanwhile == "the agent restarts":
            await agent.aclose()
            await agent.enter_async_context(world.start())
        else:
            world.networks.held.clear()
        for _ in range(2):
            world.networks.named = False
            await until(lambda: world.networks.named or "RUNNING" in world.session.states)
        world.runtime.end(ID, 1)
        await world.reached("FAILED")
    assert "RUNNING" not in world.session.states


PUBLISHED = Endpoint(ports=(PortConfig(target_port=80, published_port=8080),))


@pytest.mark.parametrize(
    ("exit_code", "endpoint", "is_timed"),
    [(0, None, True), (1, None, False), (0, PUBLISHED, False)],
)
async def test_a_program_that_succeeds_without_listening_reports_its_run_time(
    world, monkeypatch, exit_code, endpoint, is_timed
):
    polls = Polls(world, monkeypatch, listen=3600)
    async with world.start():
        world.assign(task(endpoint=endpoint))
        await until(lambda: polls.count > 3)
        world.runtime.end(ID, exit_code)
        await world.reached("FAILED" if exit_code else "COMPLETE")
    assert bool(world.session.log[-1].run_time) is is_timed


async def test_a_task_that_is_slow_to_listen_reports_its_health_once(world, monkeypatch):
    polls = Polls(world, monkeypatch, listen=3600, health_report=0)
    async with world.start():
        world.assign(task())
        await until(lambda: polls.count > 3)
        world.runtime.end(ID, 1)
        await world.reached("FAILED")
    started, healthy, failed = world.session.log[3:]
    assert (started.state, started.healthy_at) == (TaskState.STARTING, None)
    assert (healthy.state, healthy.message) == (TaskState.STARTING, "starting")
    assert healthy.healthy_at is not None
    assert failed.healthy_at is not None
    assert (failed.reason, failed.message) == (TaskReason.RUN_FAILED, "started")


@pytest.mark.parametrize("has_passed", [False, True])
async def test_a_crash_at_once_says_whether_the_task_was_healthy(world, monkeypatch, has_passed):
    observed, start = ProcessContainer.observed.fget, ProcessContainer.start

    def observe(container):
        found = observed(container)
        return found and replace(found, healthy=has_passed)

    async def crash(container):
        await start(container)
        world.runtime.end(ID, 1)

    monkeypatch.setattr(ProcessContainer, "observed", property(observe))
    monkeypatch.setattr(ProcessContainer, "start", crash)
    async with world.start():
        world.assign(task())
        await world.reached("FAILED")
    assert world.session.log[-1].reason is TaskReason.RUN_FAILED
    assert (world.session.log[-1].healthy_at is not None) is has_passed


async def test_a_task_that_listens_at_once_reports_its_health_with_running(world, monkeypatch):
    Polls(world, monkeypatch, health_report=0).versions = {4}
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    assert [status.state.name for status in world.session.log] == RAN
    assert world.session.log[-1].healthy_at is not None


async def test_a_slow_server_does_not_replace_one_that_serves(world, monkeypatch):
    polls = Polls(world, monkeypatch, listen=0, takeover=3600)
    async with world.start():
        world.assign(task(endpoint=PUBLISHED))
        await until(lambda: polls.count > 3)
        assert "RUNNING" not in world.session.states
        world.networks.alone = True
        await world.reached("RUNNING")


async def test_the_wait_for_a_slow_server_is_limited(world, monkeypatch):
    Polls(world, monkeypatch, listen=0, takeover=0.01)
    async with world.start():
        world.assign(task(endpoint=PUBLISHED))
        await world.reached("RUNNING")
        assert world.events[-1] == "serving"


def portless(world):
    return world.networks.held[0].service.portless


async def test_a_task_is_portless_until_it_listens_late(world, monkeypatch):
    polls = Polls(world, monkeypatch)
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        assert portless(world) == spec_digest(task())
        polls.versions = {4}
        await until(lambda: not portless(world))


async def test_a_task_with_a_published_port_is_never_portless(world, monkeypatch):
    polls = Polls(world, monkeypatch, listen=0, takeover=3600)
    world.networks.portless_peers = spec_digest(task())
    async with world.start():
        world.assign(task(endpoint=PUBLISHED))
        await until(lambda: polls.count > 3)
        assert "RUNNING" not in world.session.states
        world.networks.alone = True
        await world.reached("RUNNING")
        assert not portless(world)


async def test_a_task_among_portless_peers_runs_at_once_but_gets_no_connections(world, monkeypatch):
    polls = Polls(world, monkeypatch, listen=3600)
    world.networks.portless_peers = spec_digest(task())
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        await until(lambda: polls.count > 3)
        assert portless(world) == spec_digest(task())
        assert "serving" not in world.events
        polls.versions = {4}
        await until(lambda: "serving" in world.events)
        assert not portless(world)
        await until(lambda: world.networks.balancing)
    assert [status.state.name for status in world.session.log] == RAN


async def test_a_changed_task_must_outlast_the_wait_despite_portless_peers(world, monkeypatch):
    polls = Polls(world, monkeypatch, listen=3600)
    world.networks.portless_peers = "another digest"
    async with world.start():
        world.assign(task())
        await until(lambda: polls.count > 3)
        assert not portless(world)
        world.runtime.end(ID, 1)
        await world.reached("FAILED")
    assert "RUNNING" not in world.session.states


@pytest.mark.parametrize("listens", [False, True])
async def test_a_restarted_agent_checks_whether_a_task_is_portless(world, monkeypatch, listens):
    polls = Polls(world, monkeypatch)
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    if listens:
        polls.versions = {4}
    else:
        world.networks.backends.set_portless(ID, "")  # The agent has ended before its check.
    async with world.start():
        await until(lambda: bool(portless(world)) is not listens)


async def test_the_checks_of_a_portless_task_end(world, monkeypatch):
    polls = Polls(world, monkeypatch, listen=0, portless=0)
    async with world.start():
        world.assign(task())
        await until(lambda: world.networks.balancing)
        for weight in (2, 3, 4):  # each change wakes the task
            before = polls.count
            labels = {"overswarm.weight": str(weight)}
            world.assign(task(service_annotations=Annotations(name="web", labels=labels)))
            await until(lambda weight=weight: world.networks.balancing.weight == weight)
        assert polls.count == before


async def test_a_running_task_follows_its_balancing_labels(world):
    labels = {"overswarm.weight": "3", "overswarm.grace": "0"}
    changed = task(service_annotations=Annotations(name="web", labels=labels))
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(changed)
        await until(lambda: world.networks.balancing.weight == 3)
        world.remove("t1")
        await world.reached("SHUTDOWN")
        assert world.runtime.graces == [0]


@pytest.mark.parametrize(("code", "state"), [(0, "COMPLETE"), (3, "FAILED")])
async def test_the_exit_code_of_a_command_is_reported(
    world: RunnerRig, code: int, state: str
) -> None:
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.runtime.end(ID, code)
        await world.reached(state)
        status = world.session.log[-1]
        assert status.container is not None
        assert status.container.exit_code == code
        assert bool(status.err) is bool(code)
        assert status.message == ("started" if code else "finished")
        assert "detach" in world.events


@pytest.mark.parametrize(
    ("end", "state"), [("exit", "COMPLETE"), ("crash", "FAILED"), ("order", "SHUTDOWN")]
)
async def test_a_task_ends_although_the_data_plane_hangs(world, end, state):
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.networks.hangs = True
        if end == "order":
            world.assign(task(desired_state=TaskState.SHUTDOWN))
        else:
            world.runtime.end(ID, int(end == "crash"))
        await world.reached(state)
        assert world.networks.withdrawn == {"e"}


@pytest.mark.parametrize("state", ["REJECTED", "FAILED", "SHUTDOWN"])
async def test_a_task_that_never_ran_is_reported_before_its_removal(world, state):
    world.networks.hangs = True
    async with world.start():
        world.assign(task(desired_state=TaskState.READY))
        await world.reached("READY")
        if state == "REJECTED":
            world.networks.error = HostError("no router")
        world.runtime.start_error = CommandError("not found", 127)
        wanted = TaskState.SHUTDOWN if state == "SHUTDOWN" else TaskState.RUNNING
        world.assign(task(desired_state=wanted))
        await world.reached(state)


@pytest.mark.parametrize(
    ("part", "step", "state"),
    [("runtime", "create", "PREPARING"), ("networks", "attach_task", "READY")],
)
async def test_a_start_that_meets_a_stall_is_given_up_once_managers_can_replace_it(
    world, virtual_clock, part, step, state
):
    setattr(getattr(world, part), step, lambda *_: asyncio.Future())
    world.networks.hangs = world.networks.is_stalled = True
    world.session.phase = None
    async with world.start():
        world.assign(task())
        await world.reached(state)
        await asyncio.sleep(10)
        assert world.session.log[-1].state.name == state
        world.session.phase = SessionPhase.ACTIVE
        await world.reached("SHUTDOWN")
        assert "data plane stalled" in world.session.log[-1].err


@pytest.fixture
def without_networks(world, virtual_clock):
    """A function that starts an agent whose networks fail. An earlier one may have left a task."""

    @contextlib.asynccontextmanager
    async def start(*, has_task=False, seconds=DATAPLANE_TIMEOUT + 5, failure="refused"):
        if has_task:
            async with world.start():
                world.assign(task())
                await world.reached("RUNNING")
            world.assign(task(status=world.session.log[-1]))
            world.events.clear()
        world.host.networks = current_networks()
        world.host.networks.waiting_for("the data plane")
        world.host.networks.set_failure(failure)
        async with world.start() as runner:
            await asyncio.sleep(seconds)
            yield runner

    return start


async def start_networks(world):
    world.host.networks.set_running(world.networks)
    await asyncio.sleep(5)


@pytest.mark.parametrize("failure", ["refused", ""], ids=["failing", "hanging"])
@pytest.mark.parametrize(
    ("end", "state", "message", "error"),
    [
        (lambda world: world.runtime.end(ID, 0), "COMPLETE", "finished", ""),
        (lambda world: world.runtime.end(ID, 3), "FAILED", "started", "non-zero exit (3)"),
        (lambda world: world.remove("t1"), "SHUTDOWN", "shutdown", ""),
        (
            lambda world: world.assign(task(desired_state=TaskState.SHUTDOWN)),
            "SHUTDOWN",
            "shutdown",
            "",
        ),
    ],
    ids=["success", "failure", "removal", "order"],
)
async def test_a_task_ends_without_networks(
    world, without_networks, failure, end, state, message, error
):
    async with without_networks(has_task=True, failure=failure):
        assert world.session.states == RAN
        end(world)
        await world.reached(state)
        assert world.session.log[-1].message == message
        assert error in world.session.log[-1].err
        await start_networks(world)
        assert world.events.count("stop") == (state == "SHUTDOWN")
        assert not world.networks.held
        assert not world.networks.confirmed


async def test_an_outcome_stands_if_the_engine_fails_before_the_clean_up(
    world, without_networks, monkeypatch
):
    async def fail_after_the_exit(*_):
        await world.reached("COMPLETE")
        raise ContainerLostError("the engine is down")

    monkeypatch.setattr(ProcessContainer, "attend", fail_after_the_exit)
    async with without_networks(has_task=True, seconds=1):
        world.runtime.end(ID, 0)
        await asyncio.sleep(5)
        await start_networks(world)
    assert world.session.states == [*RAN, "COMPLETE"]
    assert not world.networks.held


async def test_a_missing_container_is_reported_without_networks(world, without_networks):
    world.assign(task(status=TaskStatus(state=TaskState.RUNNING, timestamp=time.time_ns())))
    async with without_networks():
        assert "disappeared" in world.session.log[-1].err


async def test_a_task_continues_when_the_networks_start_late(world, without_networks):
    async with without_networks(has_task=True):
        await start_networks(world)
        assert world.networks.confirmed == [ID]
        assert not world.events
        world.runtime.end(ID, 0)
        await world.reached("COMPLETE")


async def test_a_stop_waits_for_networks_that_start_normally(world, without_networks):
    async with without_networks(has_task=True, seconds=1, failure=""):
        world.assign(replace(world.session.task("t1"), desired_state=TaskState.SHUTDOWN))
        await asyncio.sleep(5)
        await start_networks(world)
        assert world.events == ["draining", "stop", "detach"]


@pytest.mark.parametrize("failure", ["refused", ""], ids=["failing", "starting"])
async def test_leaving_removes_the_tasks_without_networks(world, without_networks, failure):
    async with without_networks(has_task=True, seconds=1, failure=failure) as runner:
        await runner.leave()
        await start_networks(world)
        assert not world.runtime.workloads


async def test_a_task_that_was_given_up_without_networks_never_starts(world, without_networks):
    world.session.phase = None
    world.assign(task())
    async with without_networks():
        assert not world.session.log, "nothing could replace it"
        world.session.phase = SessionPhase.ACTIVE
        await world.reached("SHUTDOWN")
        assert world.session.log[-1].err == "the node's networks could not start"
        await start_networks(world)  # The managers have not answered yet.
    assert not world.events


async def test_a_task_that_would_not_be_replaced_waits_for_the_networks(world, without_networks):
    never = specs_pb2.RestartPolicy(condition=specs_pb2.RESTART_CONDITION_NONE)
    world.assign(task(spec=replace(task().spec, restart=never.SerializeToString())))
    async with without_networks():
        assert not world.session.log
        world.networks.is_stalled = True
        await start_networks(world)
    assert world.session.states == RAN


async def leave_behind(world, monkeypatch, state, **changes):
    """Run an agent until a task has a state, which the next agent then gets from the managers."""
    wanted = TaskState.READY if state == "READY" else TaskState.RUNNING
    polls = Polls(world, monkeypatch, listen=3600)
    polls.versions = {4} if state == "RUNNING" else set()
    async with world.start():
        world.assign(task(desired_state=wanted, **changes))
        await world.reached(state)
        await until(lambda: state == "READY" or polls.count)
    world.assign(task(status=world.session.log[-1], **changes))
    if state == "READY":
        world.session.log.clear()  # The next agent prepares it again.
    monkeypatch.setitem(globals(), "FAST", replace(FAST, poll=0.5))
    return polls


@pytest.fixture(params=["failing", "hanging", "stalled"])
def break_networks(request, world, virtual_clock, monkeypatch):
    """A function that breaks the networks of the next agent, and returns one that repairs them."""

    async def attach_later(*arguments):
        await until_repaired()
        return await FakeNetworks.attach_task(world.networks, *arguments)

    async def until_repaired(*_):
        await repaired.wait()

    def repair():
        world.networks.is_stalled = False
        world.host.networks.set_running(world.networks)
        repaired.set()

    def damage():
        if request.param == "stalled":
            world.networks.is_stalled = True
            world.networks.attach_task = attach_later
            monkeypatch.setattr(ProcessContainer, "resume", until_repaired)
        else:
            world.host.networks = current_networks()
            world.host.networks.waiting_for("the data plane")
            world.host.networks.set_failure("refused" if request.param == "failing" else "")
        return repair

    repaired = asyncio.Event()
    return damage


PATIENCE = DATAPLANE_TIMEOUT + 10


@pytest.mark.parametrize(
    ("state", "event", "outcome"),
    [
        ("READY", "nothing", "SHUTDOWN"),
        ("READY", "order", "SHUTDOWN"),
        ("STARTING", "nothing", "SHUTDOWN"),
        ("STARTING", "order", "SHUTDOWN"),
        ("STARTING", "exit", "COMPLETE"),
        ("RUNNING", "nothing", "RUNNING"),
        ("RUNNING", "order", "SHUTDOWN"),
        ("RUNNING", "exit", "COMPLETE"),
    ],
)
async def test_no_adopted_task_waits_for_broken_networks(
    world, monkeypatch, break_networks, state, event, outcome
):
    await leave_behind(world, monkeypatch, state)
    break_networks()
    if event == "exit" and state == "STARTING":  # Its outcome counts, although it is overdue.
        world.runtime.end(ID, 0)
    async with world.start(seconds=3600):
        await asyncio.sleep(0.1)
        if event == "order":
            world.assign(replace(world.session.task("t1"), desired_state=TaskState.SHUTDOWN))
        elif event == "exit":
            world.runtime.end(ID, 0)
        await asyncio.sleep(PATIENCE)
        assert world.session.log[-1].state.name == outcome
        is_alive = any(each.state is State.RUNNING for each in world.runtime.list())
        assert is_alive is (outcome == "RUNNING")
        assert ("RUNNING" in world.session.states) is (state == "RUNNING")


@pytest.mark.parametrize("obstacle", ["no managers", "no restart"])
async def test_a_starting_task_that_nothing_would_replace_outlasts_broken_networks(
    world, monkeypatch, break_networks, obstacle
):
    spec = task().spec
    if obstacle == "no restart":
        never = specs_pb2.RestartPolicy(condition=specs_pb2.RESTART_CONDITION_NONE)
        spec = replace(spec, restart=never.SerializeToString())
    else:
        world.session.phase = None
    polls = await leave_behind(world, monkeypatch, "STARTING", spec=spec)
    repair = break_networks()
    async with world.start(seconds=3600):
        await asyncio.sleep(PATIENCE)
        polls.versions = {4}
        repair()
        await asyncio.sleep(5)
    assert world.session.states == RAN
    assert world.events == ["create", "attach", "start", "serving"]


async def test_a_serving_task_is_not_given_up_because_its_report_was_lost(
    world, monkeypatch, virtual_clock
):
    await leave_behind(world, monkeypatch, "RUNNING")
    del world.session.log[-1]
    world.assign(task(status=world.session.log[-1]))
    world.networks.is_stalled = True
    monkeypatch.setattr(ProcessContainer, "resume", lambda _: asyncio.Future())
    async with world.start():
        await asyncio.sleep(PATIENCE)
    assert world.session.states == RAN


@pytest.mark.parametrize("needs", ["nothing", "a host port", "a stray's clean-up"])
async def test_a_task_without_overlays_is_given_up_only_if_it_needs_the_data_plane(
    world, virtual_clock, needs
):
    world.runtime.set_addresses = AsyncMock()
    new = task(networks=())
    if needs == "a host port":
        port = PortConfig(target_port=80, published_port=80, publish_mode=PublishMode.HOST)
        new = replace(new, endpoint=Endpoint(ports=(port,)))
        world.networks.clients.add_task = lambda _: asyncio.Future()
    elif needs == "a stray's clean-up":
        world.assign(task(id="t0", status=TaskStatus(state=TaskState.ORPHANED)))
    world.networks.hangs = world.networks.is_stalled = True
    async with world.start():
        world.assign(new)
        await asyncio.sleep(PATIENCE)
    assert world.session.states[-1] == ("RUNNING" if needs == "nothing" else "SHUTDOWN")


async def test_a_brief_failure_of_the_networks_costs_no_task(world, without_networks):
    world.assign(task())
    async with without_networks(seconds=DATAPLANE_TIMEOUT - 1):
        await start_networks(world)
    assert world.session.states == RAN


async def test_an_exit_that_came_before_the_order_to_stop_keeps_its_outcome(world, virtual_clock):
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    world.runtime.end(ID, 0)
    world.assign(task(status=world.session.log[-1], desired_state=TaskState.SHUTDOWN))
    async with world.start():
        await asyncio.sleep(5)
    assert world.session.states == [*RAN, "COMPLETE"]


@pytest.mark.parametrize("meanwhile", ["nothing", "exit", "order"])
async def test_a_restarted_agent_confirms_only_a_task_that_runs_and_is_wanted(world, meanwhile):
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    wanted = TaskState.SHUTDOWN if meanwhile == "order" else TaskState.RUNNING
    world.assign(task(status=TaskStatus(state=TaskState.RUNNING), desired_state=wanted))
    if meanwhile == "exit":
        world.runtime.end(ID, 1)
    async with world.start():
        await until(lambda: world.networks.confirmed or not world.networks.held)
    assert world.networks.confirmed == ([ID] if meanwhile == "nothing" else [])


async def test_a_task_drains_before_it_is_stopped(world: RunnerRig) -> None:
    world.networks.busy = 5
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert world.events[-4:] == ["serving", "draining", "stop", "detach"]
        assert world.networks.busy < 1, "stopped before its connections ended"


@pytest.mark.parametrize(("labels", "waits"), [({}, False), ({"overswarm.grace": "60"}, True)])
async def test_the_only_backend_waits_for_connections_only_on_request(
    world: RunnerRig, labels: dict[str, str], waits: bool
) -> None:
    world.networks.busy, world.networks.alone = 5, True
    async with world.start():
        named = task(service_annotations=Annotations(name="web", labels=labels))
        world.assign(named)
        await world.reached("RUNNING")
        world.assign(replace(named, desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert (world.networks.busy < 5) is waits


async def test_the_stop_grace_period_does_not_prolong_draining(
    world: RunnerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.tasks.stopping.stop_grace_of", lambda *_: 3600.0)
    world.networks.busy = 1 << 30
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert world.runtime.graces == [3600.0]


@pytest.mark.parametrize("progress", [Progress.RUNNING, Progress.UNSTARTED])
async def test_a_slow_stop_is_given_up_unless_the_start_hangs(world, monkeypatch, progress):
    stop, asked = ProcessContainer.stop, []

    async def be_slow_once(container, *arguments):
        asked.append(container)
        if len(asked) == 1:
            holdup = Holdup(progress=progress, cause="too slow", is_exit_missed=False, seconds=99)
            raise SlowStopError(holdup)
        await stop(container, *arguments)

    monkeypatch.setattr(ProcessContainer, "stop", be_slow_once)
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert ("too slow" in world.session.log[-1].err) == (progress is Progress.RUNNING)


async def test_an_unhealthy_task_drains_before_it_is_stopped(
    world: RunnerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    unhealthy = asyncio.Event()
    observed = ProcessContainer.observed

    def observe(container: ProcessContainer) -> Observed | None:
        found: Observed | None = observed.__get__(container)
        return found and replace(found, unhealthy=unhealthy.is_set())

    monkeypatch.setattr(ProcessContainer, "observed", property(observe))
    monkeypatch.setattr(ProcessContainer, "wait", lambda _: unhealthy.wait())
    world.networks.busy = 5
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        unhealthy.set()
        await world.reached("FAILED")
        assert world.session.log[-1].err.endswith("dockerexec: unhealthy container")
        assert world.session.log[-1].reason is TaskReason.UNHEALTHY
        assert world.events[-4:] == ["serving", "draining", "stop", "detach"]
        assert world.networks.busy < 1, "stopped before its connections ended"


async def test_a_task_whose_runtime_fails_does_not_go_on_beside_its_successor(
    world: RunnerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_: ProcessContainer) -> None:
        raise HostError("input/output error")

    monkeypatch.setattr(ProcessContainer, "wait", fail)
    async with world.start():
        world.assign(task())
        await until(lambda: world.events[-2:] == ["stop", "detach"])
        assert world.session.log[-1].err == "input/output error"


async def test_connections_that_do_not_end_are_closed_after_the_grace_period(
    world: RunnerRig,
) -> None:
    world.networks.busy = 1 << 30
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")


@pytest.mark.parametrize(("labels", "grace"), [({}, 0.2), ({"overswarm.grace": "0"}, 0.0)])
async def test_a_label_sets_the_grace_period(
    world: RunnerRig, labels: dict[str, str], grace: float
) -> None:
    world.networks.busy = 1 << 30
    async with world.start():
        named = task(service_annotations=Annotations(name="web", labels=labels))
        world.assign(named)
        await world.reached("RUNNING")
        world.assign(replace(named, desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert world.runtime.graces == [grace]


async def test_a_removed_task_is_stopped_and_deleted(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.remove("t1")
        await until(lambda: world.session.forgotten == ["t1"])
        assert world.runtime.workloads == {}
        assert "draining" in world.events


async def test_a_task_that_is_assigned_again_while_it_stops_is_still_stopped(
    world: RunnerRig,
) -> None:
    """The state of a task never goes back; the manager has to create another task."""
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.remove("t1")
        await until(lambda: "draining" in world.events)
        world.assign(task())
        await world.reached("SHUTDOWN")
        world.remove("t1")
        await until(lambda: world.session.forgotten == ["t1"])


async def test_a_task_with_an_image_is_rejected_with_a_reason(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task(spec=TaskSpec(container=b"\n\x05nginx")))
        await world.reached("REJECTED")
        assert world.session.log[-1].err == (
            "this node cannot run images: it has no container engine. Install Docker or Podman"
        )
        assert world.events == []


async def test_a_task_whose_network_cannot_be_attached_is_rejected(world: RunnerRig) -> None:
    world.networks.error = ConflictError("10.0.1.7 belongs to container x")
    async with world.start():
        world.assign(task())
        await world.reached("REJECTED")
        assert world.session.log[-1].err == "10.0.1.7 belongs to container x"
        assert world.runtime.workloads == {}


async def test_a_command_that_cannot_be_executed_fails_with_its_exit_code(world: RunnerRig) -> None:
    world.runtime.start_error = CommandError("serve: not found", 127)
    async with world.start():
        world.assign(task())
        await world.reached("FAILED")
        status = world.session.log[-1]
        assert status.container is not None
        assert (status.err, status.container.exit_code) == ("serve: not found", 127)
        assert (status.reason, status.healthy_at) == (TaskReason.START_FAILED, None)
        await asyncio.sleep(0)
        assert "serving" not in world.events


async def test_a_task_waits_in_ready_until_the_manager_starts_it(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task(desired_state=TaskState.READY))
        await world.reached("READY")
        assert world.events == ["create"], "its predecessor may still hold its ports"
        world.assign(task())
        await world.reached("RUNNING")


async def test_a_task_that_is_stopped_in_ready_never_starts(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task(desired_state=TaskState.READY))
        await world.reached("READY")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert "start" not in world.events
        assert world.runtime.workloads == {}


async def test_a_restarted_agent_takes_over_running_tasks(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    events = list(world.events)
    world.session.log.clear()
    async with world.start():
        await world.reached("RUNNING")
        world.runtime.end(ID, 0)
        await world.reached("COMPLETE")
        assert [each for each in world.events if each != "detach"] == events


@pytest.mark.parametrize("exit_code", [0, 143, None])
async def test_a_task_that_the_keeper_has_signalled_is_shut_down(world, monkeypatch, exit_code):
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    if exit_code is not None:
        world.runtime.end(ID, exit_code)
    monkeypatch.setattr(
        "agent.tasks.stop_signal.stop_signals", lambda _: {"t1": time.monotonic() - 60}
    )
    async with world.start():
        await world.reached("SHUTDOWN")
    assert world.runtime.graces == ([0] if exit_code is None else [])
    assert not {it.state for it in world.session.log} & {TaskState.COMPLETE, TaskState.FAILED}


async def test_a_stop_that_was_interrupted_sends_no_second_signal(
    world, tmp_path, virtual_clock, monkeypatch
):
    world.host = replace(world.host, settings=replace(world.host.settings, run_dir=tmp_path))
    world.runtime.ignores_signals = True
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await until(lambda: world.runtime.graces)
    monkeypatch.setattr(stop_signal, "KILL_MARGIN", 3600)
    async with world.start():
        await asyncio.sleep(5)
        world.runtime.end(ID, 0)
        await world.reached("SHUTDOWN")
    assert len(world.runtime.graces) == 1


async def test_a_restarted_agent_prepares_unstarted_tasks_again(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task(desired_state=TaskState.READY))
        await world.reached("READY")
    world.session.log.clear()
    world.session.known["t1"] = task()
    async with world.start():
        await world.reached("RUNNING")
        assert world.events[-6:] == ["create", "remove", "create", "attach", "start", "serving"]


async def test_a_task_that_did_not_survive_a_reboot_has_failed(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task(status=TaskStatus(state=TaskState.RUNNING)))
        await world.reached("FAILED")
        assert "restarted" in world.session.log[-1].err
        assert world.events == []


async def test_a_task_waits_until_a_replaced_one_of_its_service_has_stopped(
    world: RunnerRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    may_end, stop = asyncio.Event(), ProcessContainer.stop

    async def stop_slowly(*arguments):
        await may_end.wait()
        await stop(*arguments)

    monkeypatch.setattr(ProcessContainer, "stop", stop_slowly)
    world.session.known["t1"] = task(status=TaskStatus(state=TaskState.SHUTDOWN))
    async with world.start():
        await until(lambda: len(world.session.log) > len(RAN))  # what it has found
        world.session.log.clear()
        world.assign(task(id="t2"))
        await world.reached("READY")
        with pytest.raises(TimeoutError):
            await until(lambda: "STARTING" in world.session.states, seconds=0.05)
        may_end.set()
        await world.reached("RUNNING")
        assert world.runtime.get(ID).state is State.EXITED


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_task_waits_for_one_that_was_given_up_while_the_node_was_away(
    world, monkeypatch, is_deleted
):
    may_end, stop = asyncio.Event(), ProcessContainer.stop

    async def stop_slowly(*arguments):
        await may_end.wait()
        await stop(*arguments)

    monkeypatch.setattr(ProcessContainer, "stop", stop_slowly)
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.session.log.clear()
        # Two tasks report from here on, so the states in the log are in no order.
        monkeypatch.setattr(
            world.session, "report", lambda _, status: world.session.log.append(status)
        )
        if is_deleted:
            world.remove("t1")
        else:
            orphaned = TaskStatus(state=TaskState.ORPHANED)
            world.assign(task(status=orphaned, desired_state=TaskState.SHUTDOWN))
        world.assign(task(id="t2"))
        await world.reached("READY")
        with pytest.raises(TimeoutError):
            await until(lambda: "STARTING" in world.session.states, seconds=0.05)
        may_end.set()
        await until(lambda: "STARTING" in world.session.states)
        assert world.session.states.index("SHUTDOWN") < world.session.states.index("STARTING")


async def test_workloads_of_unknown_tasks_are_removed(world: RunnerRig) -> None:
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
    world.session.known.clear()
    world.session.has_all_tasks = False
    async with world.start():
        with pytest.raises(TimeoutError):
            await until(lambda: not world.runtime.workloads, seconds=0.02)
        world.session.has_all_tasks = True
        world.session.changes.notify()
        await until(lambda: not world.runtime.workloads)
        assert "stop" in world.events, "it has had its grace period"


@contextlib.asynccontextmanager
async def restored_without_the_task(world: RunnerRig, *, restarts: bool) -> AsyncIterator[None]:
    """Run a task, and then hear from managers that lack it and wait for a dead node."""
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(world.start())
        world.assign(task())
        await world.reached("RUNNING")
        if restarts:
            await stack.aclose()
        world.session.unconfirmed_services = frozenset({"s1"})
        world.remove("t1")
        # Two tasks may report from here on, so the states in the log are in no order.
        world.session.report = lambda _, status: world.session.log.append(status)
        if restarts:
            await stack.enter_async_context(world.start())
        world.assign(task(id="t2", desired_state=TaskState.READY))
        await world.reached("READY")
        assert world.runtime.get(ID).state is State.RUNNING
        assert world.networks.held[0].service.stage is Stage.SERVING
        yield


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_task_newer_than_a_backup_serves_while_a_dead_node_is_unseen(world, restarts):
    async with restored_without_the_task(world, restarts=restarts):
        world.session.unconfirmed_services = frozenset()
        world.session.changes.notify()
        await until(lambda: ID not in world.runtime.workloads)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_task_newer_than_a_backup_stops_before_another_starts_here(world, restarts):
    async with restored_without_the_task(world, restarts=restarts):
        world.events.clear()
        world.assign(task(id="t2"))
        await until(lambda: "start" in world.events)
        assert world.events.index("stop") < world.events.index("start")


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_task_newer_than_a_backup_stops_when_its_address_is_given_away(world, restarts):
    async with restored_without_the_task(world, restarts=restarts):
        world.networks.contested = True
        world.session.changes.notify()
        await until(lambda: ID not in world.runtime.workloads)


async def test_leaving_stops_all_tasks(world: RunnerRig) -> None:
    async with world.start() as runner:
        world.assign(task())
        await world.reached("RUNNING")
        await runner.leave()
        assert world.runtime.workloads == {}
        assert world.networks.held == []


async def test_a_task_whose_stop_is_refused_does_not_outlive_its_report(world: RunnerRig) -> None:
    stop = world.runtime.stop
    refusals = [HostError("refused"), HostError("refused")]

    async def refuse_twice(*arguments: Any, **options: Any) -> int:
        if refusals:
            raise refusals.pop()
        return await stop(*arguments, **options)

    world.runtime.stop = refuse_twice
    async with world.start():
        world.assign(task())
        await world.reached("RUNNING")
        world.assign(replace(task(), desired_state=TaskState.SHUTDOWN))
        await world.reached("FAILED")
        assert world.runtime.get(ID).state is State.EXITED


@pytest.mark.parametrize("cause", ["time", "a task ends", "the engine changes", "a failed search"])
async def test_a_quiet_node_rarely_searches_for_strays(world, virtual_clock, cause):
    first = HostError("the engine refuses") if cause == "a failed search" else []
    search = world.host.found_tasks = AsyncMock(side_effect=[first, [], []])
    async with world.start(seconds=3600):
        world.assign(task())
        await asyncio.sleep(CLEANUP_SECONDS / 2)
        if cause != "a failed search":
            rounds = QUIET_CLEANUP_ROUNDS - 1 if cause == "time" else 2
            await asyncio.sleep(rounds * CLEANUP_SECONDS)
        assert search.await_count == 1
        if cause == "a task ends":
            world.remove(task().id)
        if cause == "the engine changes":
            world.host.engine.state.set(EngineState(phase=EnginePhase.CONNECTING, since=0))
        await asyncio.sleep(CLEANUP_SECONDS)
        assert search.await_count == 2


async def test_an_assignment_does_not_concern_the_other_tasks(world: RunnerRig) -> None:
    world.session.report = lambda _, status: world.session.log.append(status)
    async with world.start():
        for number in range(20):
            world.assign(task(id=f"t{number}", desired_state=TaskState.READY))
        await until(lambda: sum(it.state is TaskState.READY for it in world.session.log) == 20)
        with patch.object(ServiceTask, "update", autospec=True) as update:
            world.assign(task(id="t7", desired_state=TaskState.SHUTDOWN))
            await until(lambda: update.called)
        assert {call.args[1].id for call in update.call_args_list} == {"t7"}


async def test_a_task_that_is_stopped_while_it_waits_for_its_turn_never_starts(world, monkeypatch):
    monkeypatch.setattr("agent.tasks.start_limiter.SLOW_START", 3600)
    starts = StartLimiter(1)
    monkeypatch.setattr("agent.tasks.runner.StartLimiter", lambda: starts)
    await starts.acquire("another")
    async with world.start():
        world.assign(task())
        await world.reached("READY")
        world.assign(task(desired_state=TaskState.SHUTDOWN))
        await world.reached("SHUTDOWN")
        assert "start" not in world.events
        starts.release("another")
        for task_id in ("t2", "t3"):  # Each gives its place back.
            world.session.log.clear()
            world.assign(task(id=task_id))
            await world.reached("RUNNING")
