"""Relays the input and output of a container's command over a gRPC stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from agent.api.errors import Context
from agent.runtime.session import CommandSession, window
from swarm.api.overswarm.v1 import local_pb2
from swarm.errors import InvalidArgumentError, SwarmError


async def read_open(requests: AsyncIterator[local_pb2.StreamRequest]) -> local_pb2.StreamOpen:
    """Return the first message of a stream, which names the container."""
    async for first in requests:
        if first.WhichOneof("kind") == "open":
            return first.open
        break
    raise InvalidArgumentError("the first message of a stream must open it")


async def copy(
    session: CommandSession,
    opened: local_pb2.StreamOpen,
    requests: AsyncIterator[local_pb2.StreamRequest],
    context: Context,
) -> None:
    """Copy input and output until the command ends or the client disconnects."""
    async with session, asyncio.TaskGroup() as group:
        if opened.tty and opened.rows and opened.columns:
            await session.resize(*window(opened.rows, opened.columns))
        await context.write(local_pb2.StreamResponse(attached=True))
        input_task = group.create_task(_copy_input(session, requests))
        async for stream, data in session:
            if stream == "stderr":
                await context.write(local_pb2.StreamResponse(stderr=data))
            else:
                await context.write(local_pb2.StreamResponse(stdout=data))
        input_task.cancel()
        await context.write(local_pb2.StreamResponse(exit_code=session.exit_code or 0))


async def _copy_input(
    session: CommandSession, requests: AsyncIterator[local_pb2.StreamRequest]
) -> None:
    try:
        async for request in requests:
            match request.WhichOneof("kind"):
                case "stdin":
                    await session.write_stdin(request.stdin)
                case "close_stdin":
                    await session.close_stdin()
                case "resize":
                    await session.resize(*window(request.resize.rows, request.resize.columns))
                case "signal":
                    await session.signal(request.signal)
                case _:
                    pass
    except SwarmError:
        return  # The command has exited. The output stream reports that.
