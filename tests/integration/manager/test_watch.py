"""The watch of the Scheduler API, through the client library."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from manager.rpc import watch as watches
from manager.store import watch as history
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.errors import ExhaustedError, InvalidArgumentError
from swarm.model import (
    Annotations,
    EndpointSpec,
    GenericRuntimeSpec,
    NetworkAttachmentConfig,
    NodeState,
    PortConfig,
    ReplicatedService,
    ServiceSpec,
    TaskSpec,
)
from swarm.scheduler import connect_local
from swarm.scheduler.client import SchedulerClient
from swarm.scheduler.model import EventKind, RefusalReason, TaskPlacement, WatchKind, WatchUpdate
from swarm.scheduler.state import ClusterState

DEADLINE = 10.0


def process(*argv: str) -> GenericRuntimeSpec:
    from google.protobuf import any_pb2

    payload = any_pb2.Any()
    payload.Pack(scheduler_pb2.Process(argv=argv))
    return GenericRuntimeSpec(kind="process", payload=payload.SerializeToString())


def spec(name: str, *networks: str, replicas: int = 1, port: int = 0) -> ServiceSpec:
    return ServiceSpec(
        annotations=Annotations(name=name),
        task=TaskSpec(
            generic=process("sleep", "1"),
            networks=tuple(NetworkAttachmentConfig(target=each) for each in networks),
        ),
        replicated=ReplicatedService(replicas=replicas),
        endpoint=EndpointSpec(ports=(PortConfig(target_port=port),)) if port else None,
    )


@pytest.fixture
async def client(swarm: Any) -> AsyncIterator[SchedulerClient]:
    async with connect_local(swarm.run_dir / "manager" / "control.sock") as made:
        yield made


async def read_through(
    stream: AsyncIterator[WatchUpdate], wanted: Callable[[WatchUpdate], Any]
) -> list[WatchUpdate]:
    """Read updates up to the first that meets a condition."""
    found: list[WatchUpdate] = []
    async with asyncio.timeout(DEADLINE):
        async for update in stream:
            found.append(update)
            if wanted(update):
                return found
    raise AssertionError("the watch ended")


async def whole(stream: AsyncIterator[WatchUpdate], mirror: ClusterState) -> int:
    """Read the initial state; return its version."""
    updates = await read_through(stream, lambda update: update.version)
    assert updates[0].reset
    assert not any(update.reset for update in updates[1:])
    for update in updates:
        mirror.apply(update)
    return mirror.version


async def test_a_watch_starts_with_everything_and_continues_with_changes(
    swarm: Any, client: SchedulerClient
) -> None:
    await swarm.network("blue")
    engine = await swarm.worker()
    await engine.register()
    mirror, stream = ClusterState(), client.watch()
    await whole(stream, mirror)
    assert {each.spec.annotations.name for each in mirror.networks.values()} == {"ingress", "blue"}
    assert set(mirror.nodes) == {node.id for node in swarm.view.nodes.all()}
    web = await client.create_service(spec("web", "blue", port=80))
    answer = await client.create_tasks(
        [TaskPlacement(node_id=engine.node_id, service_id=web.id, slot=1)]
    )
    while mirror.version < answer.version:
        mirror.apply(await anext(stream))
    view = swarm.view
    assert mirror.services == {each.id: each for each in view.services.all()}
    assert mirror.tasks == {each.id: each for each in view.tasks.all()}
    assert mirror.nodes == {each.id: each for each in view.nodes.all()}
    blue = view.networks.find("blue").id
    used = mirror.allocations[blue, "10.0.1.0/24"]
    assert (used.size, used.used) == (254, 4)  # gateway, virtual address, task, node
    (task,) = answer.placed
    await client.release([task.task_id], force=True)
    await client.remove_service(web.id)
    while mirror.version < swarm.manager.store.index:
        mirror.apply(await anext(stream))
    assert not mirror.services
    assert not mirror.tasks
    assert mirror.allocations[blue, "10.0.1.0/24"].used == 1
    await stream.aclose()


async def test_a_watch_resumes_without_gaps_and_repetitions(
    swarm: Any, client: SchedulerClient
) -> None:
    mirror, stream = ClusterState(), client.watch(kinds=[WatchKind.NETWORKS])
    since = await whole(stream, mirror)
    await stream.aclose()
    for name in ("a", "b"):
        await swarm.network(name)
    resumed = client.watch(since=since, kinds=[WatchKind.NETWORKS])
    updates = await read_through(
        resumed, lambda update: [c for c in update.changes if c.item.spec.annotations.name == "b"]
    )
    assert not any(update.reset for update in updates)
    names = [c.item.spec.annotations.name for update in updates for c in update.changes]
    assert names == ["a", "b"]
    await resumed.aclose()


async def test_a_watch_from_a_too_old_version_starts_again(
    swarm: Any, client: SchedulerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    mirror, stream = ClusterState(), client.watch(kinds=[WatchKind.NETWORKS])
    since = await whole(stream, mirror)
    await stream.aclose()
    monkeypatch.setattr(history, "HISTORY_COMMITS", 1)
    for name in ("a", "b"):
        await swarm.network(name)
    again = client.watch(since=since, kinds=[WatchKind.NETWORKS])
    await whole(again, mirror)
    assert len(mirror.networks) == 3
    await again.aclose()


async def test_a_large_snapshot_is_split_into_messages(
    swarm: Any, client: SchedulerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "MAX_ITEMS", 2)
    for name in ("a", "b", "c", "d"):
        await swarm.network(name)
    stream = client.watch(kinds=[WatchKind.NETWORKS])
    updates = await read_through(stream, lambda update: update.version)
    assert [(update.reset, len(update.changes)) for update in updates] == [
        (True, 2),
        (False, 2),
        (False, 1),
    ]
    await stream.aclose()


async def test_only_the_tasks_asked_for(swarm: Any, client: SchedulerClient) -> None:
    engine = await swarm.worker()
    await engine.register()
    one, other = await client.create_service(spec("one")), await client.create_service(spec("two"))
    stream = client.watch(kinds=[WatchKind.TASKS, WatchKind.EVENTS], services=[one.id])
    await whole(stream, ClusterState())
    for service in (other, one):
        await client.create_tasks([TaskPlacement(node_id=engine.node_id, service_id=service.id)])
    # Before it, the watcher may be sent the version of the other task.
    *_, update = await read_through(stream, lambda update: update.changes or update.events)
    assert [change.item.service_id for change in update.changes] == [one.id]
    await stream.aclose()


async def test_events_say_why(swarm: Any, client: SchedulerClient) -> None:
    engine = await swarm.worker()
    await engine.register()
    web = await client.create_service(spec("web"))
    stream = client.watch(kinds=[WatchKind.EVENTS])
    await whole(stream, ClusterState())
    await client.create_tasks([TaskPlacement(node_id="nobody", service_id=web.id)])
    updates = await read_through(stream, lambda update: update.events)
    (event,) = updates[-1].events
    assert event.kind is EventKind.PLACEMENT_REFUSED
    assert event.refusal is not None
    assert event.refusal.reason is RefusalReason.NODE_NOT_FOUND
    await swarm.control.RemoveNode(
        control_pb2.RemoveNodeRequest(node_id=engine.node_id, force=True)
    )
    updates = await read_through(stream, lambda update: update.events)
    (event,) = updates[-1].events
    assert (event.kind, event.state, event.node_id) == (
        EventKind.NODE_STATE,
        "removed",
        engine.node_id,
    )
    await stream.aclose()


async def test_a_restarted_manager_is_found_again_and_the_watch_goes_on(
    swarm: Any, client: SchedulerClient
) -> None:
    mirror, stream = ClusterState(), client.watch(kinds=[WatchKind.NETWORKS, WatchKind.NODES])
    await whole(stream, mirror)
    await swarm.stop()
    await swarm.start()
    blue = await swarm.network("blue")
    async with asyncio.timeout(20):
        while blue.id not in mirror.networks:
            mirror.apply(await anext(stream))
    assert all(node.status.state is not NodeState.DOWN for node in mirror.nodes.values())
    await stream.aclose()


async def test_the_number_and_kinds_of_watches_are_checked(
    swarm: Any, client: SchedulerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "MAX_WATCHES", 1)
    first = client.watch()
    await whole(first, ClusterState())
    with pytest.raises(ExhaustedError, match=r"too many open watches \(limit: 1\)"):
        await anext(client.watch())
    await first.aclose()
    with pytest.raises(InvalidArgumentError):
        await anext(client.watch(kinds=[99]))  # type: ignore[list-item]  # on purpose
