"""Reads the tail of a task's log, or a service's live log, as plain text for the web page."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import AsyncGenerator, Iterable
from pathlib import Path
from typing import Final

import grpc.aio

from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogsStub
from swarm.client import Client, translate_error
from swarm.net import grpc_options
from swarm.scheduler import ClusterState
from swarmctl.ui.state import Json

LINES: Final = 12
MAX_LINE: Final = 400
TIMEOUT: Final = 4.0

MAX_BATCH: Final = 200
"""Maximum number of log lines sent to a browser per batch. Older lines are only counted."""
BATCH_SECONDS: Final = 0.5

_COLOR: Final = re.compile(r"\x1b\[[\d;]*m")


def fetch(client: Client, task_id: str) -> list[str]:
    """Return the last lines of a task's log. This call blocks."""
    request = _request(pb.LogSelector(task_ids=[task_id]), LINES, follow=False)
    batches = client.logs.SubscribeLogs(request, timeout=TIMEOUT)
    return last_lines(message.data for batch in batches for message in batch.messages)


async def follow(path: Path, cluster: ClusterState, service_id: str) -> AsyncGenerator[Json]:
    """Yield a service's recent and new log lines in periodic, possibly empty, batches.

    Failures are raised as SwarmError.
    """
    tail = max(MAX_BATCH // (len(cluster.tasks_of(service_id)) + 1), 1)
    request = _request(pb.LogSelector(service_ids=[service_id]), tail, follow=True)
    unsent: deque[tuple[pb.LogMessage, str]] = deque(maxlen=MAX_BATCH)
    received = 0

    async def read() -> None:
        nonlocal received
        options = grpc_options.client()
        async with grpc.aio.insecure_channel(f"unix:{path}", options=options) as channel:
            async for batch in LogsStub(channel).SubscribeLogs(request):
                for message in batch.messages:
                    for text in _lines(message.data):
                        received += 1
                        unsent.append((message, text))

    reader = asyncio.create_task(read())
    try:
        while not reader.done():
            await asyncio.wait({reader}, timeout=BATCH_SECONDS)
            lines = [_describe(cluster, message, text) for message, text in unsent]
            skipped = received - len(lines)
            received = 0
            unsent.clear()
            yield {"lines": lines, "skipped": skipped}
        reader.result()
    except grpc.aio.AioRpcError as error:
        raise translate_error(error, str(path)) from error
    finally:
        reader.cancel()
        await asyncio.gather(reader, return_exceptions=True)


def last_lines(messages: Iterable[bytes]) -> list[str]:
    """Return the last lines of log messages as plain text of limited length."""
    lines: deque[str] = deque(maxlen=LINES)
    for data in messages:
        lines.extend(_lines(data))
    return list(lines)


def _request(selector: pb.LogSelector, tail: int, *, follow: bool) -> pb.SubscribeLogsRequest:
    options = pb.LogSubscriptionOptions(
        streams=[pb.LOG_STREAM_STDOUT, pb.LOG_STREAM_STDERR],
        follow=follow,
        tail=-tail - 1,  # SwarmKit's way to ask for the last lines
    )
    return pb.SubscribeLogsRequest(selector=selector, options=options)


def _lines(data: bytes) -> list[str]:
    lines = _COLOR.sub("", data.decode(errors="replace")).splitlines()
    return [line if len(line) <= MAX_LINE else f"{line[: MAX_LINE - 1]}…" for line in lines]


def _describe(cluster: ClusterState, message: pb.LogMessage, text: str) -> Json:
    task = cluster.tasks.get(message.context.task_id)
    return {
        "time": message.timestamp.seconds + message.timestamp.nanos / 1e9,
        "slot": task.slot if task else 0,
        "host": message.context.node_id,
        "text": text,
    }
