"""Executes commands in running Docker and Podman containers."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final

from agent.engines.adapter import Adapter
from agent.linux.hangup import hang_up, local_pid
from agent.runtime.session import END_OF_TRANSMISSION, CommandSession
from agent.tasks.container import Command
from agent.tasks.exec_output import OutputBuffer
from swarm.docker.client import EngineError
from swarm.docker.frames import split_frames
from swarm.docker.upgrade import RawStream, upgrade
from swarm.errors import HostError, SwarmError, UnavailableError

STATE_TIMEOUT: Final = 30.0
"""How long to wait for the engine to report a command's PID or exit code, in seconds."""

POLL: Final = 0.05


async def execute(engine: Adapter, container_id: str, command: Command) -> CommandSession:
    """Start a command in a running container. Raise SwarmError if the engine refuses."""
    request = {
        "Cmd": list(command.argv),
        "Env": [f"{name}={value}" for name, value in command.env.items()],
        "WorkingDir": command.cwd,
        "User": command.user,
        "Tty": command.tty,
        "AttachStdin": command.stdin,
        "AttachStdout": True,
        "AttachStderr": True,
    }
    exec_id = (await engine.api.call("POST", f"/containers/{container_id}/exec", request))["Id"]
    start: dict[str, Any] = {"Tty": command.tty}
    has_size = command.tty and all(command.size)
    if has_size:  # for Docker from API 1.42 on, and for Podman
        rows, columns = command.size
        start |= {"ConsoleSize": [rows, columns], "h": rows, "w": columns}
    stream = await upgrade(engine.path, f"/exec/{exec_id}/start", start)
    session = _EngineExec(engine, container_id, exec_id, stream, tty=command.tty)
    try:
        if has_size:
            await session.resize(*command.size)
    except BaseException:
        await session.__aexit__()
        raise
    return session


class EngineSession(CommandSession):
    """A session with a command of an engine, which describes it below the URL path ``path``."""

    def __init__(self, engine: Adapter, path: str, stream: RawStream, *, tty: bool) -> None:
        self._engine = engine
        self._path = path
        self._stream = stream
        self._tty = tty
        self._rest = b""  # the start of an incomplete frame
        self._output = OutputBuffer(stream, self._has_ended)
        self._result = asyncio.create_task(self._finish())

    async def __aiter__(self) -> AsyncIterator[tuple[str, bytes]]:
        while data := await self._output.read():
            if self._tty:
                yield "stdout", data
                continue
            frames, self._rest = split_frames(self._rest + data)
            for frame in frames:
                yield frame
        exit_code, was_in_time = await asyncio.shield(self._result)
        if self._rest or not was_in_time:
            raise UnavailableError(
                f"the command exited with code {exit_code}, but the container engine may have "
                "dropped the end of its output: do not rely on that output"
            )
        self.exit_code = exit_code

    async def _finish(self) -> tuple[int, bool]:
        """Return the command's exit code, and whether its output was read in full.

        This does not wait for the client, because the engine soon discards the result.
        """
        was_in_time = await self._output.fill()
        try:
            state = await self._state(_is_over)
        except SwarmError as error:
            raise UnavailableError(
                "the task or its container engine has stopped,"
                f" so the result of the command is unknown: {error}"
            ) from error
        return state["ExitCode"], was_in_time

    async def _has_ended(self) -> bool:
        return _is_over(await self._inspect())

    async def _inspect(self) -> Mapping[str, Any]:
        """Return the command's state, whose ``ExitCode`` is None until it has ended."""
        state: Mapping[str, Any] = await self._engine.api.call("GET", f"{self._path}/json")
        return state

    async def write_stdin(self, data: bytes) -> None:
        await self._stream.write(data)

    async def close_stdin(self) -> None:
        if self._tty:  # Docker would end the output, too
            await self._stream.write(END_OF_TRANSMISSION)
        else:
            self._stream.end_input()

    async def resize(self, rows: int, columns: int) -> None:
        if self._tty:
            with contextlib.suppress(EngineError):  # the command has ended
                query = {"h": str(rows), "w": str(columns)}
                await self._engine.api.call("POST", f"{self._path}/resize", query=query)

    async def _state(self, is_settled: Callable[[Mapping[str, Any]], object]) -> Mapping[str, Any]:
        now = asyncio.get_running_loop().time
        deadline = now() + STATE_TIMEOUT
        while True:
            state = await self._inspect()
            if is_settled(state):
                return state
            if now() > deadline:
                raise UnavailableError("the engine does not report the state of the command")
            await asyncio.sleep(POLL)

    async def __aexit__(self, *_: object) -> None:
        self._result.cancel()
        try:
            await asyncio.gather(self._result, return_exceptions=True)
        finally:
            self._stream.close()


class _EngineExec(EngineSession):
    def __init__(
        self, engine: Adapter, container_id: str, exec_id: str, stream: RawStream, *, tty: bool
    ) -> None:
        super().__init__(engine, f"/exec/{exec_id}", stream, tty=tty)
        self._container_id = container_id

    async def signal(self, number: int) -> None:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            os.kill(await self._pid(), number)

    async def hang_up(self) -> None:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            await hang_up(await self._pid())

    async def _pid(self) -> int:
        """Return the command's PID in the agent's namespace, using the engine's ``/proc``.

        Engines have no API for sending a signal to an executed command.
        """
        state = await self._state(_has_started)
        if not state["Running"]:
            raise ProcessLookupError
        directory = self._engine.root / f"proc/{state['Pid']}"
        pid = await asyncio.to_thread(local_pid, directory)
        if self._container_id.encode() not in (directory / "cgroup").read_bytes():
            raise HostError("the daemon cannot send signals to the engine's processes")
        return pid


def _has_started(state: Mapping[str, Any]) -> bool:
    return bool(state["Pid"]) or state["ExitCode"] is not None


def _is_over(state: Mapping[str, Any]) -> bool:
    return not state["Running"] and state["ExitCode"] is not None
