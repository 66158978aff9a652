"""Sends the output of this node's service tasks to managers that subscribe to it.

Source: SwarmKit ``agent/worker.go``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator
from typing import Final

import grpc.aio
import structlog

from agent.runtime.logs import LogLine
from agent.session.service import Session
from agent.tasks.container import LogOptions, TaskContainer
from agent.watched import wait_for
from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogBrokerStub
from swarm.errors import SwarmError
from swarm.model import Task

MAX_SUBSCRIPTIONS: Final = 64
"""Subscriptions that are served at the same time; others wait."""

NEW_TASKS_INTERVAL: Final = 1.0

BATCH_BYTES: Final = 128 << 10
"""A message to the manager ends with the line that reaches this size."""

GATHER_SECONDS: Final = 0.01
"""How long a smaller message waits for more lines. Every message costs CPU time in each process on its way."""

_STREAMS: Final = {"stdout": pb.LOG_STREAM_STDOUT, "stderr": pb.LOG_STREAM_STDERR}

log = structlog.get_logger(component="tasks")


class LogPublisher:
    """Listens while there is a session.

    Args:
        session: the session with a manager.
        containers: returns the tasks that have a container, each with its container.
    """

    def __init__(
        self,
        session: Session,
        containers: Callable[[], Iterable[tuple[Task, TaskContainer]]],
    ) -> None:
        self._session = session
        self._containers = containers
        self._running: dict[str, asyncio.Task[None]] = {}
        self._free = asyncio.Semaphore(MAX_SUBSCRIPTIONS)
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        async with self._group:
            await self._session.follow(self._listen)

    async def _listen(self, channel: grpc.aio.Channel) -> None:
        stub = LogBrokerStub(channel)
        async for message in stub.ListenSubscriptions(pb.ListenSubscriptionsRequest()):
            running = self._running.get(message.id)
            if message.close:
                if running is not None:
                    running.cancel()
            elif running is None:
                self._running[message.id] = self._group.create_task(self._serve(message))

    async def _serve(self, message: pb.SubscriptionMessage) -> None:
        try:
            async with self._free:
                with self._session.channel() as channel:
                    await LogBrokerStub(channel).PublishLogs(self._messages(message))
        except SwarmError as error:
            log.debug("logs.unsent", reason=str(error))
        finally:
            del self._running[message.id]

    async def _messages(
        self, message: pb.SubscriptionMessage
    ) -> AsyncIterator[pb.PublishLogsMessage]:
        """Yield the log of all tasks that a subscription names; with ``follow`` also of new ones."""
        batches = _Batches(message.id)
        readers: dict[str, asyncio.Task[None]] = {}
        follow = message.options.follow
        try:
            while True:
                for task, container in self._containers():
                    if task.id not in readers and _matches(task, message.selector):
                        reading = _read(task, container, message.options, batches)
                        readers[task.id] = asyncio.create_task(reading)
                        readers[task.id].add_done_callback(lambda _: batches.changed.set())
                if not all(reader.done() for reader in readers.values()):
                    await batches.gather()
                if (batch := batches.take()) is not None:
                    yield batch
                    continue
                if not follow and all(reader.done() for reader in readers.values()):
                    break
                batches.changed.clear()
                await wait_for(batches.changed, NEW_TASKS_INTERVAL)
        finally:
            for reader in readers.values():
                reader.cancel()
        yield pb.PublishLogsMessage(subscription_id=message.id, close=True)


class _Batches:
    """Collects the lines that arrive while the previous message is being sent. Readers wait if it is full."""

    def __init__(self, subscription_id: str) -> None:
        self.changed = asyncio.Event()
        self._full = asyncio.Event()
        self._taken = asyncio.Event()
        self._subscription_id = subscription_id
        self._lines: list[bytes] = []
        self._bytes = 0

    async def add(self, lines: Iterable[bytes]) -> None:
        """Add lines from :func:`_encode`."""
        for line in lines:
            while self._bytes >= BATCH_BYTES:
                self.changed.set()
                self._full.set()
                self._taken.clear()
                await self._taken.wait()
            self._lines.append(line)
            self._bytes += len(line)
        self.changed.set()

    async def gather(self) -> None:
        """Give a batch that has begun a moment to fill."""
        if self._lines:
            await wait_for(self._full, GATHER_SECONDS)

    def take(self) -> pb.PublishLogsMessage | None:
        if not self._lines:
            return None
        batch = pb.PublishLogsMessage.FromString(b"".join(self._lines))
        batch.subscription_id = self._subscription_id
        self._lines, self._bytes = [], 0
        self._full.clear()
        self._taken.set()
        return batch


def _encode(
    context: pb.LogContext, lines: Iterable[LogLine], streams: Container[str]
) -> Iterator[bytes]:
    """Yield each line of these streams as a serialized batch; concatenated, they are one batch.

    Reusing one message takes a third of the time of building one for each line.
    """
    batch = pb.PublishLogsMessage()
    message = batch.messages.add(context=context)
    time, serialize = message.timestamp, batch.SerializeToString
    last_attributes: object = ()
    for stream, seconds, nanos, data, attributes in lines:
        if stream not in streams:
            continue
        if attributes != last_attributes:
            last_attributes = attributes
            del message.attrs[:]
            message.attrs.extend(pb.LogAttr(key=key, value=value) for key, value in attributes)
        message.stream, message.data = _STREAMS[stream], data
        time.seconds, time.nanos = seconds, nanos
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
