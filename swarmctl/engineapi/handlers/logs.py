"""Handlers for ``/services/ID/logs``, ``/tasks/ID/logs`` and ``/logs``."""

from __future__ import annotations

import contextlib
import functools
from typing import Final
from urllib.parse import quote_plus

from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.docker.frames import error_frame, frame
from swarm.docker.times import format_second
from swarm.util.durations import SECOND
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import StreamResponse, Write

_STREAMS: Final = {pb.LOG_STREAM_STDOUT: "stdout", pb.LOG_STREAM_STDERR: "stderr"}
_PREFIX: Final = "com.docker.swarm"
_MAX_DIGITS: Final = 20
_LAST_SECOND: Final = 253_402_300_799  # The end of the year 9999.
_FRAMES_SINCE: Final = (1, 42)
"""First API version with a separate content type for multiplexed log streams."""


async def service_logs(call: Call) -> StreamResponse:
    service = await call.daemon.services.find(call.name)
    return await _logs(
        call, pb.LogSelector(service_ids=[service.id]), tty=service.spec.task.container.tty
    )


async def task_logs(call: Call) -> StreamResponse:
    task = await call.daemon.tasks.find(call.name)
    return await _logs(call, pb.LogSelector(task_ids=[task.id]), tty=task.spec.container.tty)


async def merged_logs(call: Call) -> StreamResponse:
    """Stream the logs of the services with some IDs, always in frames. Docker lacks this route."""
    ids = call.filters(("service",)).get("service", ())
    if not ids or not all(text.isascii() for text in ids):
        raise RefusedError(400, "the filter 'service' must list the IDs of services")
    return await _logs(call, pb.LogSelector(service_ids=ids), tty=False)


async def _logs(call: Call, selector: pb.LogSelector, *, tty: bool) -> StreamResponse:
    streams = [number for number, name in _STREAMS.items() if call.flag(name)]
    if not streams:
        raise RefusedError(400, "must specify at least one of 'stdout' or 'stderr'")
    options = pb.LogSubscriptionOptions(
        streams=streams, follow=call.flag("follow"), tail=_tail(call.query.get("tail", ""))
    )
    options.since.FromNanoseconds(_nanoseconds(call.query.get("since") or "0"))
    timestamps = call.flag("timestamps")
    details = call.flag("details")
    content_type = "application/vnd.docker.raw-stream"
    if not tty and call.version >= _FRAMES_SINCE:
        content_type = "application/vnd.docker.multiplexed-stream"

    def encode(message: pb.LogMessage) -> bytes:
        line = _prefix(message, timestamps=timestamps, details=details) + message.data
        return line if tty else frame(_STREAMS.get(message.stream, "stdout"), line)

    async def produce(write: Write) -> None:
        request = pb.SubscribeLogsRequest(selector=selector, options=options)
        try:
            async with contextlib.aclosing(call.daemon.logs(request)) as batches:
                async for batch in batches:
                    await write(b"".join(map(encode, batch.messages)))
        except RefusedError as error:  # the HTTP status has already been sent
            text = f"Error grabbing logs: {error.detail or error}\n".encode()
            await write(text if tty else error_frame(text))
            # Without frames, only a broken response is an error. As on Docker, the manager's
            # warning about unreachable nodes ends a response normally.
            if tty and not error.detail.startswith("warning:"):
                raise

    return StreamResponse(content_type=content_type, produce=produce, follows=options.follow)


def _prefix(message: pb.LogMessage, *, timestamps: bool, details: bool) -> bytes:
    """Return the timestamp and details that precede a log line.

    As in Docker, timestamps always have nine fractional digits, so that lines can be sorted.
    """
    prefix = b""
    if timestamps:
        at = message.timestamp
        prefix = b"%b.%09dZ " % (_second(at.seconds), at.nanos % SECOND)
    if details:
        context = message.context
        attrs = message.attrs  # usually empty, and slow to iterate over
        attributes = tuple((attr.key, attr.value) for attr in attrs) if attrs else ()
        prefix += _details(context.node_id, context.service_id, context.task_id, attributes)
    return prefix


@functools.lru_cache(maxsize=64)
def _second(seconds: int) -> bytes:
    return format_second(seconds).encode()


@functools.lru_cache(maxsize=1024)
def _details(node: str, service: str, task: str, attributes: tuple[tuple[str, str], ...]) -> bytes:
    ids = {f"{_PREFIX}.node.id": node, f"{_PREFIX}.service.id": service, f"{_PREFIX}.task.id": task}
    pairs = sorted((dict(attributes) | ids).items())
    return (
        ",".join(f"{quote_plus(key)}={quote_plus(value)}" for key, value in pairs).encode() + b" "
    )


def _tail(text: str) -> int:
    """Convert the ``tail`` parameter to SwarmKit's encoding: 0 for all lines, -(N + 1) for N."""
    if text in {"", "all"}:
        return 0
    if not text.isdecimal() or len(text) > _MAX_DIGITS:
        raise RefusedError(400, 'tail value must be a positive integer or "all"')
    return max(-int(text) - 1, -(1 << 63))


def _nanoseconds(text: str) -> int:
    seconds, _, fraction = text.partition(".")
    is_number = seconds.isdecimal() and len(seconds) <= _MAX_DIGITS and f"0{fraction}".isdecimal()
    if not is_number or int(seconds) > _LAST_SECOND:
        raise RefusedError(400, f'invalid value for "since": {text:.64}')
    return int(seconds) * SECOND + int(fraction[:9].ljust(9, "0"))
