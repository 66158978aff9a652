"""Runs the commands of ``swarm service exec`` and ``run``, relaying I/O through a manager."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias

import grpc.aio
import structlog

from agent.runtime.messages import environment
from agent.runtime.session import CommandSession, window
from agent.runtime.spec import CommandError
from agent.session.service import Session
from agent.tasks.container import Command
from swarm.api.overswarm.v1 import exec_pb2 as pb
from swarm.api.overswarm.v1.exec_pb2_grpc import ExecStub
from swarm.api.overswarm.v1.local_pb2 import StreamOpen, StreamResponse
from swarm.contract import INPUT_WINDOW
from swarm.errors import InvalidArgumentError, SwarmError
from swarm.process.stream_garbage import stream_ended

HANGUP_TIMEOUT: Final = 3.0
"""How long a command has to exit after SIGHUP, in seconds.

Its input is closed only afterwards, so that it cannot mistake truncated input for complete.
"""

Start: TypeAlias = Callable[[str, Command], Awaitable[CommandSession]]
"""A function that starts a command in the task with the given ID."""

log = structlog.get_logger(component="tasks")


async def serve_commands(session: Session, start: Start) -> None:
    """Run the commands that managers send while there is a session, until cancelled."""

    async def read_commands(channel: grpc.aio.Channel) -> None:
        async for offer in ExecStub(channel).Listen(pb.ListenExecRequest()):
            group.create_task(serve(offer.id))

    async def serve(command_id: str) -> None:
        try:
            with session.channel() as channel:
                await _Stream(ExecStub(channel).Serve()).run(command_id, start)
        except (SwarmError, asyncio.InvalidStateError) as error:  # the call has ended
            log.debug("exec.disconnected", reason=str(error))
        except Exception:  # a bug here must not end the node's tasks
            log.exception("exec.failed")
        finally:
            stream_ended()

    async with asyncio.TaskGroup() as group:
        await session.follow(read_commands)


class _Stream:
    """The gRPC stream of one executed command.

    The stream is read continuously, so a disconnect is noticed even if the command reads no input.
    """

    def __init__(self, call: Any) -> None:
        self._call = call
        self._writing = asyncio.Lock()
        self._input: asyncio.Queue[bytes | None] = asyncio.Queue(INPUT_WINDOW + 1)
        """Data waiting for the command's stdin. None marks the end of the input."""

    async def run(self, command_id: str, start: Start) -> None:
        try:
            await self._call.write(pb.ServeExecRequest(id=command_id))
            if first := await self._call.read():
                await self._execute(first.open, start)
        finally:
            self._call.cancel()

    async def _execute(self, opened: StreamOpen, start: Start) -> None:
        try:
            command = await start(opened.container, _command(opened))
        except CommandError as error:
            await self._send(StreamResponse(stderr=f"{error}\n".encode()))
            await self._send(StreamResponse(exit_code=error.exit_code))
        except (SwarmError, OSError) as error:
            await self._send(StreamResponse(error=str(error)))
        else:
            program = (*opened.entrypoint.words, *opened.argv, "")[0]
            log.info("exec.started", task=opened.container, program=program[:200])
            async with command:
                await self._copy(command)
            return
        while await self._call.read():  # Wait until the manager ends the call.
            pass

    async def _copy(self, command: CommandSession) -> None:
        """Relay input and output until the manager has the result and closes the stream."""
        reading = asyncio.create_task(self._read(command))
        others = [
            asyncio.create_task(self._reporting(self._write_output(command))),
            asyncio.create_task(self._reporting(self._write_input(command))),
        ]
        try:
            await asyncio.wait([reading])
        finally:
            for task in (reading, *others):
                task.cancel()
            await asyncio.gather(reading, *others, return_exceptions=True)
            if command.exit_code is None:
                hangup = asyncio.create_task(_hang_up(command))
                await asyncio.wait([hangup], timeout=HANGUP_TIMEOUT)
                hangup.cancel()
                await asyncio.wait([hangup])

    async def _read(self, command: CommandSession) -> None:
        while request := await self._call.read():
            await self._reporting(self._take(request, command))

    async def _take(self, request: Any, command: CommandSession) -> None:
        kind = request.WhichOneof("kind")
        match kind:
            case "stdin" | "close_stdin":
                if self._input.full():
                    raise InvalidArgumentError(
                        f"the client sent more than {INPUT_WINDOW} messages"
                        " without waiting for input_taken"
                    )
                self._input.put_nowait(request.stdin if kind == "stdin" else None)
            case "resize":
                await command.resize(*window(request.resize.rows, request.resize.columns))
            case "signal":
                if request.signal not in signal.valid_signals():
                    raise InvalidArgumentError(f"{request.signal} is not a signal")
                await command.signal(request.signal)
            case _:
                raise InvalidArgumentError("the client sent a message that this node does not know")

    async def _write_input(self, command: CommandSession) -> None:
        while (data := await self._input.get()) is not None:
            await command.write_stdin(data)
            await self._send(StreamResponse(input_taken=True))
        await command.close_stdin()

    async def _write_output(self, command: CommandSession) -> None:
        await self._send(StreamResponse(attached=True))
        async for stream, data in command:
            if stream == "stderr":
                await self._send(StreamResponse(stderr=data))
            else:
                await self._send(StreamResponse(stdout=data))
        await self._send(StreamResponse(exit_code=command.exit_code or 0))

    async def _reporting(self, work: Awaitable[None]) -> None:
        """Await ``work``, and send any error that it raises to the client."""
        try:
            await work
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            raise  # the call has ended
        except (SwarmError, OSError) as error:
            await self._send(StreamResponse(error=str(error)))
        except Exception as error:
            log.exception("exec.failed")
            await self._send(StreamResponse(error=f"internal error: {type(error).__name__}"))

    async def _send(self, output: StreamResponse) -> None:
        async with self._writing:
            await self._call.write(pb.ServeExecRequest(output=output))


def _command(opened: StreamOpen) -> Command:
    entrypoint = tuple(opened.entrypoint.words)
    texts = (*entrypoint, *opened.argv, *opened.env, opened.cwd, opened.user)
    if any("\0" in text for text in texts):
        raise InvalidArgumentError("the command contains a NUL character")
    return Command(
        argv=tuple(opened.argv),
        env=environment(opened.env),
        cwd=opened.cwd,
        user=opened.user,
        stdin=opened.stdin_open,
        tty=opened.tty,
        size=window(opened.rows, opened.columns) if opened.rows and opened.columns else (0, 0),
        starts_task=opened.starts_task,
        entrypoint=entrypoint if opened.HasField("entrypoint") else None,
    )


async def _hang_up(command: CommandSession) -> None:
    async def discard_output() -> None:
        async for _ in command:
            pass

    await asyncio.gather(command.hang_up(), discard_output(), return_exceptions=True)
