"""Sends the output of this node's service tasks to managers that subscribe to it.

Source: SwarmKit ``agent/worker.go``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Container, Iterable, Iterator
from typing import Any, Final, TypeAlias

import grpc.aio
import structlog

from agent.lifecycle.supervision import first_of
from agent.runtime.logs import LogLine
from agent.session.service import Session
from agent.tasks.container import LogOptions, TaskContainer
from agent.watched import Changes
from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogBrokerStub
from swarm.errors import SwarmError
from swarm.model import Task
from swarm.process.stream_garbage import stream_ended

MAX_SUBSCRIPTIONS: Final = 64
"""Maximum number of log subscriptions served at once. Further ones wait.

Those that follow a log are counted separately, so that they cannot block the others.
"""

NEW_TASKS_INTERVAL: Final = 1.0

BATCH_BYTES: Final = 128 << 10
"""Size at which a batch of log lines is sent to the manager without further delay."""

GATHER_SECONDS: Final = 0.01
"""How long an incomplete batch waits for more log lines.

Every message costs CPU time in each process that relays it.
"""

_STREAMS: Final = {"stdout": pb.LOG_STREAM_STDOUT, "stderr": pb.LOG_STREAM_STDERR}

log = structlog.get_logger(component="tasks")


Containers: TypeAlias = Callable[[], Iterable[tuple[Task, TaskContainer]]]
"""A function that returns this node's started tasks, paired with their containers."""


async def publish_logs(session: Session, containers: Containers) -> None:
    """Serve the managers' log subscriptions until cancelled."""
    free_followers = asyncio.Semaphore(MAX_SUBSCRIPTIONS)
    free_readers = asyncio.Semaphore(MAX_SUBSCRIPTIONS)

    async def read_subscriptions(channel: grpc.aio.Channel) -> None:
        stub = LogBrokerStub(channel)
        running: dict[str, asyncio.Task[None]] = {}

        def start(message: pb.SubscriptionMessage) -> None:
            running[message.id] = group.create_task(serve(message))
            running[message.id].add_done_callback(lambda _: running.pop(message.id))

        try:
            async for message in stub.ListenSubscriptions(pb.ListenSubscriptionsRequest()):
                if message.close and message.id in running:
                    running[message.id].cancel()
                elif not message.close and message.id not in running:
                    start(message)
        finally:
            # Only this stream could close them. The manager repeats those that it still needs.
            for task in running.values():
                task.cancel()

    async def serve(message: pb.SubscriptionMessage) -> None:
        try:
            async with free_followers if message.options.follow else free_readers:
                with session.channel() as channel:
                    await _publish(channel, _messages(message, containers))
        except SwarmError as error:
            log.debug("logs.unsent", reason=str(error))
        finally:
            stream_ended()

    async with asyncio.TaskGroup() as group:
        await session.follow(read_subscriptions)


async def _publish(
    channel: grpc.aio.Channel, batches: AsyncGenerator[pb.PublishLogsMessage]
) -> None:
    """Send log batches to the manager, until they or the call end.

    If gRPC consumed the generator, it would keep waiting for a quiet log after the call has failed.
    """
    stub: Any = LogBrokerStub(channel)
    call = stub.PublishLogs()
    ended = asyncio.Event()
    call.add_done_callback(lambda _: ended.set())

    async def send() -> None:
        with contextlib.suppress(asyncio.InvalidStateError):  # the call has just ended
            async with contextlib.aclosing(batches):
                async for batch in batches:
                    await call.write(batch)
            await call.done_writing()

    try:
        await first_of(send(), ended.wait())
        await call
    finally:
        call.cancel()


async def _messages(
    message: pb.SubscriptionMessage, containers: Containers
) -> AsyncGenerator[pb.PublishLogsMessage]:
    """Yield the logs of the tasks that a subscription selects, including new ones if following."""
    batches = _Batches(message.id)
    readers: dict[str, asyncio.Task[None]] = {}
    try:
        while True:
            for task, container in containers():
                if task.id not in readers and _matches(task, message.selector):
                    reading = _read(task, container, message.options, batches)
                    readers[task.id] = asyncio.create_task(reading)
                    readers[task.id].add_done_callback(lambda _: batches.notify())
            if batches.size and not all(reader.done() for reader in readers.values()):
                await batches.until(lambda: batches.size >= BATCH_BYTES, GATHER_SECONDS)
            if batches.size:
                yield batches.take()
            elif message.options.follow or not all(reader.done() for reader in readers.values()):
                await batches.changed(NEW_TASKS_INTERVAL)
            else:
                break
    finally:
        for reader in readers.values():
            reader.cancel()
    yield pb.PublishLogsMessage(subscription_id=message.id, close=True)


class _Batches(Changes):
    """Collects log lines while the previous batch is being sent.

    Adding lines blocks while the batch is full.
    """

    def __init__(self, subscription_id: str) -> None:
        super().__init__()
        self.size = 0  # in bytes
        self._subscription_id = subscription_id
        self._lines: list[bytes] = []

    async def add(self, lines: Iterable[bytes]) -> None:
        """Add serialized log lines to the batch, waiting whenever it is full."""
        for line in lines:
            if self.size >= BATCH_BYTES:
                self.notify()
                await self.until(lambda: self.size < BATCH_BYTES)
            self._lines.append(line)
            self.size += len(line)
        self.notify()

    def take(self) -> pb.PublishLogsMessage:
        batch = pb.PublishLogsMessage.FromString(b"".join(self._lines))
        batch.subscription_id = self._subscription_id
        self._lines = []
        self.size = 0
        self.notify()
        return batch


def _encode(
    context: pb.LogContext, lines: Iterable[LogLine], streams: Container[str]
) -> Iterator[bytes]:
    """Serialize each line of the selected streams, so that the results concatenate to a batch.

    Reusing one message takes a third of the time of building one for each line.
    """
    batch = pb.PublishLogsMessage()
    message = batch.messages.add(context=context)
    time = message.timestamp
    serialize = batch.SerializeToString
    last_attributes: object = ()
    for stream, seconds, nanos, data, attributes in lines:
        if stream not in streams:
            continue
        if attributes != last_attributes:
            last_attributes = attributes
            del message.attrs[:]
            message.attrs.extend(pb.LogAttr(key=key, value=value) for key, value in attributes)
        message.stream = _STREAMS[stream]
        message.data = data
        time.seconds = seconds
        time.nanos = nanos
        yield serialize()


async def _read(
    task: Task, container: TaskContainer, options: pb.LogSubscriptionOptions, batches: _Batches
) -> None:
    context = pb.LogContext(service_id=task.service_id, node_id=task.node_id, task_id=task.id)
    wanted = LogOptions(
        follow=options.follow,
        tail=-options.tail - 1 if options.tail < 0 else None,
        since=options.since.ToNanoseconds() / 1e9,
    )
    streams = {
        name for name in _STREAMS if not options.streams or _STREAMS[name] in options.streams
    }
    try:
        async for lines in container.logs(wanted):
            await batches.add(_encode(context, lines, streams))
    except SwarmError as error:
        log.warning("log.unreadable", task=task.id, reason=str(error))


def _matches(task: Task, selector: pb.LogSelector) -> bool:
    return task.service_id in selector.service_ids or task.id in selector.task_ids
