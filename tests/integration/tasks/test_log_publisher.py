"""An agent stops following a quiet log however its subscription ends."""

import asyncio
import contextlib
from types import SimpleNamespace

import grpc
import pytest

from agent.lifecycle.supervision import cancel
from agent.tasks import logs
from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.api.docker.swarmkit import logbroker_pb2_grpc


class Broker(logbroker_pb2_grpc.LogBrokerServicer):
    """The manager's side of the log streams, which also records what the agent reads."""

    def __init__(self):
        self.subscriptions = asyncio.Queue()
        self.end_uploads = asyncio.Event()
        self.events = asyncio.Queue()

    async def ListenSubscriptions(self, request, context):  # noqa: N802
        while message := await self.subscriptions.get():
            yield message

    async def PublishLogs(self, requests, context):  # noqa: N802
        await self.end_uploads.wait()
        return pb.PublishLogsResponse()

    def subscribe(self, name, *, follow):
        message = pb.SubscriptionMessage(
            id=name, selector={"task_ids": ["task"]}, options={"follow": follow}
        )
        self.subscriptions.put_nowait(message)

    async def logs(self, options):
        self.events.put_nowait("opened")
        try:
            yield await asyncio.Future()
        finally:
            self.events.put_nowait("closed")


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "MAX_SUBSCRIPTIONS", 1)
    broker = Broker()
    server = grpc.aio.server()
    logbroker_pb2_grpc.add_LogBrokerServicer_to_server(broker, server)
    server.add_insecure_port(f"unix:{tmp_path}/broker")
    await server.start()
    async with grpc.aio.insecure_channel(f"unix:{tmp_path}/broker") as channel:
        session = SimpleNamespace(
            follow=lambda read: read(channel), channel=lambda: contextlib.nullcontext(channel)
        )
        task = SimpleNamespace(id="task", service_id="service", node_id="node")
        publisher = asyncio.create_task(logs.publish_logs(session, lambda: [(task, broker)]))
        broker.subscribe("first", follow=True)
        assert await broker.events.get() == "opened"
        yield broker
        await cancel(publisher)
    await server.stop(None)


@pytest.mark.parametrize("message", [pb.SubscriptionMessage(id="first", close=True), None])
async def test_the_subscription_or_its_stream_ends(broker, message):
    broker.subscriptions.put_nowait(message)
    assert await broker.events.get() == "closed"


async def test_the_upload_ends(broker):
    broker.end_uploads.set()
    assert await broker.events.get() == "closed"


async def test_followers_do_not_block_other_readers(broker):
    broker.subscribe("second", follow=False)
    assert await broker.events.get() == "opened"
