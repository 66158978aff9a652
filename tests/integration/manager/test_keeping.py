"""Schedulers with a real manager: the example program and the built-in one."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import grpc.aio
import pytest
from structlog.testing import capture_logs
from support.waiting import until

from swarm.api.docker.swarmkit import (
    control_pb2,
    dispatcher_pb2,
    dispatcher_pb2_grpc,
    specs_pb2,
    types_pb2,
)
from swarm.contract import SCHEDULER_LABEL
from swarm.model import NodeState, TaskState
from swarm.scheduler import SchedulerClient, TaskPlacement, connect_local

EXAMPLE = Path(__file__).resolve().parents[3] / "deploy" / "examples" / "spread.py"
REPLICAS = 6


@pytest.fixture
def example() -> ModuleType:
    spec = importlib.util.spec_from_file_location("spread_example", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


class Node:
    """An engine that runs its tasks and ends them when asked."""

    def __init__(self, engine: Any) -> None:
        self.engine = engine
        self.id = engine.node_id
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        session = await self.engine.register()
        stub = dispatcher_pb2_grpc.DispatcherStub(self.engine.conn)

        async def beat() -> None:
            while True:
                await stub.Heartbeat(dispatcher_pb2.HeartbeatRequest(session_id=session.id))
                await asyncio.sleep(0.2)

        async def obey() -> None:
            told: dict[str, int] = {}
            while True:
                session.assignments.changed.clear()  # first, or a change during the call is missed
                request = dispatcher_pb2.UpdateTaskStatusRequest(session_id=session.id)
                for task in session.known().values():
                    over = task.desired_state > types_pb2.TASK_STATE_RUNNING
                    state = types_pb2.TASK_STATE_SHUTDOWN if over else types_pb2.TASK_STATE_RUNNING
                    if task.desired_state == types_pb2.TASK_STATE_READY:
                        state = types_pb2.TASK_STATE_READY
                    if told.get(task.id) != state:
                        told[task.id] = state
                        request.updates.add(task_id=task.id).status.state = state
                if request.updates:
                    await stub.UpdateTaskStatus(request)
                await session.assignments.changed.wait()

        self._tasks = [asyncio.create_task(beat()), asyncio.create_task(obey())]
        self.session = session

    async def die(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.session.close()


@pytest.fixture
async def nodes(stopped_swarm: Any) -> AsyncIterator[list[Node]]:
    """Three nodes of a swarm that notices a lost node within three seconds."""
    stopped_swarm.settings["heartbeat_ns"] = 1_000_000_000
    await stopped_swarm.start()
    made = [Node(await stopped_swarm.worker(f"w{number}")) for number in (1, 2, 3)]
    for node in made:
        await node.start()
    yield made
    for node in made:
        await node.die()


@contextlib.asynccontextmanager
async def scheduling(
    swarm: Any, run: Callable[[SchedulerClient], Any]
) -> AsyncIterator[asyncio.Task[None]]:
    """Run a scheduler over the manager's own socket."""

    async def main() -> None:
        async with connect_local(swarm.run_dir / "manager" / "control.sock") as client:
            await run(client)

    task = asyncio.create_task(main())
    try:
        yield task
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def create(
    swarm: Any,
    *,
    replicas: int,
    name: str = "web",
    network: str = "blue",
    labels: Mapping[str, str] | None = None,
) -> Any:
    spec = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name=name, labels=labels))
    spec.task.container.image = "nginx:1"
    spec.task.networks.add(target=network)
    spec.replicated.replicas = replicas
    if swarm.view.networks.find(network) is None:
        await swarm.network(network)
    answer = await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))
    return answer.service


def running(swarm: Any) -> Counter[str]:
    """Count the running tasks by node."""
    return Counter(
        task.node_id
        for task in swarm.view.tasks.all()
        if task.desired_state is TaskState.RUNNING
        and task.status.state is TaskState.RUNNING
        and swarm.view.nodes.require(task.node_id).status.state is NodeState.READY
    )


def slots(swarm: Any) -> list[int]:
    return sorted(
        task.slot
        for task in swarm.view.tasks.all()
        if task.desired_state is TaskState.RUNNING and task.status.state <= TaskState.RUNNING
    )


@pytest.mark.long
@pytest.mark.parametrize("which", ["example", "built-in"])
async def test_replicas_live_on_through_the_loss_of_a_node(
    stopped_swarm: Any, nodes: list[Node], example: ModuleType, which: str
) -> None:
    swarm = stopped_swarm

    async def run(client: SchedulerClient) -> None:
        if which == "example":
            await example.run(client, "web", REPLICAS)
        else:
            await swarm.use_scheduler()
            await asyncio.get_running_loop().create_future()

    await create(swarm, replicas=REPLICAS)

    async with scheduling(swarm, run) as task:
        await until(
            lambda: task.result() if task.done() else sum(running(swarm).values()) == REPLICAS
        )
        assert running(swarm) == {node.id: 2 for node in nodes}
        await nodes[2].die()
        await until(
            lambda: (
                task.result()
                if task.done()
                else running(swarm) == {node.id: 3 for node in nodes[:2]}
            )
        )
        assert slots(swarm) == list(range(1, REPLICAS + 1))
    addresses = [
        address
        for each in swarm.view.tasks.all()
        if each.status.state <= TaskState.RUNNING
        for attachment in each.networks
        for address in attachment.addresses
    ]
    assert len(set(addresses)) == len(addresses)


@pytest.mark.long
async def test_a_scheduler_killed_and_started_again_loses_and_doubles_nothing(
    stopped_swarm: Any, nodes: list[Node], example: ModuleType
) -> None:
    swarm = stopped_swarm
    await create(swarm, replicas=50)

    async def run(client: SchedulerClient) -> None:
        await example.run(client, "web", 50)

    for replicas in (10, 20, 30, 40):
        # Each run has work to do, and is killed as soon as it has begun.
        before = len(swarm.view.tasks)
        async with scheduling(swarm, partial(example.run, name="web", replicas=replicas)) as task:
            await until(
                lambda before=before: (
                    task.result() if task.done() else len(swarm.view.tasks) > before
                )
            )
    async with scheduling(swarm, run) as task:
        await until(lambda: task.result() if task.done() else sum(running(swarm).values()) == 50)
    assert slots(swarm) == list(range(1, 51))
    assert len(swarm.view.tasks) == 50


async def test_scaling_updating_and_removing_reach_the_nodes(
    stopped_swarm: Any, nodes: list[Node]
) -> None:
    swarm = stopped_swarm
    await swarm.use_scheduler()
    web = await create(swarm, replicas=3)

    async def update(**fields: int) -> None:
        """Update the service, retrying as clients do if the scheduler has changed it meanwhile."""
        while True:
            try:
                return await update_once(**fields)
            except grpc.aio.AioRpcError as error:
                if error.details() != "update out of sequence":
                    raise

    async def update_once(**fields: int) -> None:
        shown = await swarm.control.GetService(control_pb2.GetServiceRequest(service_id=web.id))
        spec = shown.service.spec
        if "replicas" in fields:
            spec.replicated.replicas = fields["replicas"]
        spec.task.force_update = fields.get("force", spec.task.force_update)
        await swarm.control.UpdateService(
            control_pb2.UpdateServiceRequest(
                service_id=web.id, service_version=shown.service.meta.version, spec=spec
            )
        )

    def fresh(count: int, force: int = 0) -> bool:
        tasks = [t for t in swarm.view.tasks.all() if t.desired_state is TaskState.RUNNING]
        return len(tasks) == count and all(
            t.spec.force_update == force and t.status.state is TaskState.RUNNING for t in tasks
        )

    await until(lambda: fresh(3))
    await update(replicas=5)
    await until(lambda: fresh(5))
    await update(force=1)
    await until(lambda: fresh(5, force=1))
    await update(replicas=1)
    await until(lambda: fresh(1, force=1))
    await swarm.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=web.id))
    await until(lambda: not swarm.view.tasks.all())


async def test_what_cannot_be_placed_says_why(stopped_swarm: Any, nodes: list[Node]) -> None:
    """Twelve replicas on a network that has fewer addresses, then two."""
    swarm = stopped_swarm
    await swarm.use_scheduler()
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = "small"
    request.spec.ipam.configs.add(subnet="10.77.0.0/28")
    await swarm.control.CreateNetwork(request)
    web = await create(swarm, replicas=12, network="small")

    def reasons() -> list[str]:
        return [each.status.err for each in swarm.view.tasks.by_node("")]

    await until(lambda: "no address is left on network small (10.77.0.0/28)" in "".join(reasons()))
    await until(lambda: 0 < sum(running(swarm).values()) < 12)
    await swarm.control.UpdateService(
        control_pb2.UpdateServiceRequest(
            service_id=web.id, service_version=web.meta.version, spec=scaled(web.spec, 2)
        )
    )
    await until(lambda: len(slots(swarm)) == 2 and not reasons())
    await until(lambda: sum(running(swarm).values()) == 2)


async def test_services_and_clusters_with_another_scheduler_are_left_alone(
    stopped_swarm: Any, nodes: list[Node]
) -> None:
    swarm = stopped_swarm
    await swarm.use_scheduler()
    await create(swarm, replicas=1, name="other", labels={SCHEDULER_LABEL: "mine"})
    await create(swarm, replicas=1)
    await until(lambda: sum(running(swarm).values()) == 1)
    await swarm.use_scheduler(False)
    await create(swarm, replicas=1, name="late")
    await swarm.use_scheduler()
    await until(lambda: sum(running(swarm).values()) == 2)
    names = {each.service_annotations.name for each in swarm.view.tasks.all()}
    assert names == {"web", "late"}


async def test_the_built_in_scheduler_yields_to_an_external_one_and_says_so(
    stopped_swarm: Any, nodes: list[Node]
) -> None:
    swarm = stopped_swarm
    await swarm.use_scheduler()
    web = await create(swarm, replicas=0)
    async with connect_local(swarm.run_dir / "manager" / "control.sock") as client:
        with capture_logs() as logs:
            await client.create_tasks(
                [TaskPlacement(node_id=nodes[0].id, service_id=web.id, slot=1)]
            )
    assert [log["service"] for log in logs if log["event"] == "scheduler.external_detected"] == [
        "web"
    ]
    assert swarm.view.services.require(web.id).spec.annotations.labels == {
        SCHEDULER_LABEL: "detected"
    }
    await create(swarm, replicas=1, name="later")
    await until(lambda: sum(running(swarm).values()) == 2)


def scaled(spec: Any, replicas: int) -> Any:
    spec.replicated.replicas = replicas
    return spec
