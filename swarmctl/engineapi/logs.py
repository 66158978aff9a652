"""``/services/ID/logs`` and ``/tasks/ID/logs``."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from aiohttp import web

from swarm.api.docker.swarmkit import logbroker_pb2 as pb
from swarm.docker.convert import rfc3339
from swarm.docker.frames import frame
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call

_STREAMS: Final = {pb.LOG_STREAM_STDOUT: "stdout", pb.LOG_STREAM_STDERR: "stderr"}
_PREFIX: Final = "com.docker.swarm"
_FRAMES_SINCE: Final = (1, 42)
"""API version that has a content type for frames."""


async def service_logs(call: Call) -> web.StreamResponse:
    service = await call.daemon.find("service", call.name)
    return await _logs(call, service.spec.task, pb.LogSelector(service_ids=[service.id]))


async def task_logs(call: Call) -> web.StreamResponse:
    task = await call.daemon.find("task", call.name)
    return await _logs(call, task.spec, pb.LogSelector(task_ids=[task.id]))


async def _logs(call: Call, spec: Any, selector: pb.LogSelector) -> web.StreamResponse:
    streams = [number for number, name in _STREAMS.items() if call.flag(name)]
    if not streams:
        raise RefusedError(400, "must specify at least one of 'stdout' or 'stderr'")
    options = pb.LogSubscriptionOptions(
        streams=streams, follow=call.flag("follow"), tail=_tail(call.query.get("tail", ""))
    )
    options.since.FromNanoseconds(_nanoseconds(call.query.get("since") or "0"))
    tty = spec.container.tty
    response = web.StreamResponse()
    response.content_type = "application/vnd.docker.raw-stream"
    if not tty and call.version >= _FRAMES_SINCE:
        response.content_type = "application/vnd.docker.multiplexed-stream"
    await call.start(response)
    try:
        async for batch in call.daemon.logs(
            pb.SubscribeLogsRequest(selector=selector, options=options)
        ):
            for message in batch.messages:
                line = _line(call, message)
                stream = _STREAMS.get(message.stream, "stdout")
                await response.write(line if tty else frame(stream, line))
    except RefusedError as error:  # too late for a status
        text = f"Error grabbing logs: {error}\n".encode()
        await response.write(text if tty else frame("stderr", text))
    except (ConnectionError, asyncio.CancelledError):
        return response  # the client has enough
    await response.write_eof()
    return response


def _line(call: Call, message: pb.LogMessage) -> bytes:
    prefix = f"{rfc3339(message.timestamp)} " if call.flag("timestamps") else ""
    if call.flag("details"):
        details = {each.key: each.value for each in message.attrs}
        context = message.context
        details |= {
            f"{_PREFIX}.node.id": context.node_id,
            f"{_PREFIX}.service.id": context.service_id,
            f"{_PREFIX}.task.id": context.task_id,
        }
        prefix += ",".join(f"{key}={value}" for key, value in details.items()) + " "
    return prefix.encode() + message.data


def _tail(text: str) -> int:
    """Return what SwarmKit understands: 0 for everything, else -(N + 1)."""
    if text in {"", "all"}:
        return 0
    if not text.isdecimal():
        raise RefusedError(400, 'tail value must be a positive integer or "all"')
    return -int(text) - 1


def _nanoseconds(text: str) -> int:
    seconds, _, fraction = text.partition(".")
    if not seconds.isdecimal() or (fraction and not fraction.isdecimal()):
        raise RefusedError(400, f'invalid value for "since": {text}')
    return int(seconds) * 10**9 + int(fraction[:9].ljust(9, "0"))
