"""Service logs: from the nodes that run the tasks, through the managers, to the client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from manager.cluster.nodes import set_presence
from swarm.api.docker.swarmkit import control_pb2, logbroker_pb2, specs_pb2, types_pb2
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogBrokerStub, LogsStub
from swarm.model import NetworkAttachmentSpec, Task, TaskSpec
from swarm.presence import Presence


@pytest.fixture
async def service(swarm: Any) -> tuple[str, Any, str]:
    """A service whose task is not healthy yet; returns its id, the node and the task's id."""
    engine = await swarm.worker()
    session = await engine.register()
    await swarm.use_scheduler()
    spec = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name="web"))
    spec.task.container.image = "nginx"
    spec.replicated.replicas = 1
    request = control_pb2.CreateServiceRequest(spec=spec)
    made = (await swarm.control.CreateService(request)).service
    known = await session.assignments.until(lambda _: session.known())
    (task_id,) = known
    await engine.report(session.id, task_id, types_pb2.TASK_STATE_STARTING)
    return made.id, engine, task_id


def request(service_id: str, **options: Any) -> Any:
    return logbroker_pb2.SubscribeLogsRequest(
        selector=logbroker_pb2.LogSelector(service_ids=[service_id]),
        options=logbroker_pb2.LogSubscriptionOptions(**options),
    )


async def test_a_client_gets_what_the_node_sends(swarm: Any, service: Any) -> None:
    service_id, engine, task_id = service
    broker: Any = LogBrokerStub(engine.conn)
    listening = broker.ListenSubscriptions(logbroker_pb2.ListenSubscriptionsRequest())
    call = LogsStub(swarm.local).SubscribeLogs(request(service_id, tail=-3, follow=True))
    reading = asyncio.ensure_future(call.read())
    async with asyncio.timeout(20):
        message = await listening.read()
        assert message.options.tail == -3
        context = logbroker_pb2.LogContext(
            service_id=service_id, node_id=engine.node_id, task_id=task_id
        )

        async def publish(name: str, task: str = task_id) -> AsyncIterator[Any]:
            context.node_id, context.task_id = name, task
            for text in (b"one", b"two"):
                line = logbroker_pb2.LogMessage(context=context, data=text)
                yield logbroker_pb2.PublishLogsMessage(subscription_id=message.id, messages=[line])
            yield logbroker_pb2.PublishLogsMessage(subscription_id=message.id, close=True)

        other = next(node.id for node in swarm.view.nodes.all() if node.id != engine.node_id)
        attachment = NetworkAttachmentSpec(container_id="c")
        foreign = Task(id="foreign", node_id=other, spec=TaskSpec(attachment=attachment))
        await swarm.manager.store.transact(lambda tx: tx.create(foreign))
        for forged in (publish("other"), publish(engine.node_id, "foreign")):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await broker.PublishLogs(forged)
            assert caught.value.code() is grpc.StatusCode.PERMISSION_DENIED
        await broker.PublishLogs(publish(engine.node_id))
        found = [await reading, await call.read()]
        assert [each.messages[0].data for each in found] == [b"one", b"two"]
        call.cancel()
        closing = await listening.read()
        assert (closing.id, closing.close) == (message.id, True)


async def test_nodes_of_new_tasks_are_asked_while_others_write(swarm: Any, service: Any) -> None:
    service_id, engine, task_id = service
    broker: Any = LogBrokerStub(engine.conn)
    listening = broker.ListenSubscriptions(logbroker_pb2.ListenSubscriptionsRequest())
    call = LogsStub(swarm.local).SubscribeLogs(request(service_id, follow=True))

    async def read_everything() -> None:
        async for _ in call:
            pass

    async with asyncio.timeout(30):
        reading = asyncio.create_task(read_everything())
        message = await listening.read()
        late = await swarm.worker("w2")
        session = await late.register()
        later: Any = LogBrokerStub(late.conn).ListenSubscriptions(
            logbroker_pb2.ListenSubscriptionsRequest()
        )
        asked = asyncio.ensure_future(later.read())

        async def publish() -> AsyncIterator[Any]:
            """Write without a pause until the other node has been asked."""
            context = logbroker_pb2.LogContext(node_id=engine.node_id, task_id=task_id)
            line = logbroker_pb2.LogMessage(context=context, data=b"tick")
            while not asked.done():
                yield logbroker_pb2.PublishLogsMessage(subscription_id=message.id, messages=[line])
                await asyncio.wait({asked}, timeout=0.05)

        writing = asyncio.ensure_future(broker.PublishLogs(publish()))
        found = (await swarm.control.ListServices(control_pb2.ListServicesRequest())).services[0]
        found.spec.replicated.replicas = 2
        await swarm.control.UpdateService(
            control_pb2.UpdateServiceRequest(
                service_id=service_id, service_version=found.meta.version, spec=found.spec
            )
        )
        known = await session.assignments.until(lambda _: session.known())
        await late.report(session.id, *known, types_pb2.TASK_STATE_RUNNING)
        assert (await asked).id == message.id
        await writing
        call.cancel()
        await asyncio.wait({reading})


async def test_a_node_that_does_not_listen_is_named(swarm: Any, service: Any) -> None:
    service_id, engine, _ = service
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        async for _ in LogsStub(swarm.local).SubscribeLogs(request(service_id)):
            pass
    assert f"node {engine.node_id} is not available" in (caught.value.details() or "")


async def test_a_node_that_listens_a_moment_late_is_asked(swarm: Any, service: Any) -> None:
    """A node stops listening whenever it opens a new session."""
    service_id, engine, _ = service
    reading = asyncio.ensure_future(LogsStub(swarm.local).SubscribeLogs(request(service_id)).read())
    await asyncio.wait({reading}, timeout=0.2)
    assert not reading.done()
    broker: Any = LogBrokerStub(engine.conn)
    listening = broker.ListenSubscriptions(logbroker_pb2.ListenSubscriptionsRequest())
    message = await listening.read()
    closing = logbroker_pb2.PublishLogsMessage(subscription_id=message.id, close=True)
    await broker.PublishLogs(iter([closing]))
    assert await reading is grpc.aio.EOF


@pytest.mark.long
async def test_a_node_that_is_cut_off_is_not_waited_for(
    swarm: Any, service: Any, code_of: Any
) -> None:
    """Its stream stays open, but nothing answers."""
    service_id, engine, _ = service
    node_id = engine.node_id

    def read() -> Any:
        call = LogsStub(swarm.local).SubscribeLogs(request(service_id), timeout=30)
        return asyncio.ensure_future(code_of(call.read()))

    def listen() -> Any:
        broker: Any = LogBrokerStub(engine.conn)
        return broker.ListenSubscriptions(logbroker_pb2.ListenSubscriptionsRequest())

    old, reading = listen(), read()
    await old.read()
    new = listen()
    assert (await reading)[1].endswith(f"node {node_id} disconnected unexpectedly")

    reading = read()
    while (await new.read()).close:
        pass
    await swarm.manager.store.transact(lambda tx: set_presence(tx, node_id, Presence.DOWN, ""))
    for each in (reading, read()):
        assert (await each)[1].endswith(f"node {node_id} is not available (w1 is down)")


async def test_a_log_that_breaks_off_is_reported_as_incomplete(swarm, service, code_of):
    service_id, engine, _ = service
    broker = LogBrokerStub(engine.conn)
    listening = broker.ListenSubscriptions(logbroker_pb2.ListenSubscriptionsRequest())
    call = LogsStub(swarm.local).SubscribeLogs(request(service_id), timeout=30)
    batch = logbroker_pb2.PublishLogsMessage(subscription_id=(await listening.read()).id)
    await broker.PublishLogs(iter([batch]))
    assert (await code_of(call.read()))[1].endswith("disconnected unexpectedly")
