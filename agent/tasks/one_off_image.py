"""Runs a one-off task in Docker or Podman, with its client attached to the main command."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from agent.engines.adapter import Adapter
from agent.engines.detect import EngineVersion
from agent.tasks.container import Command
from agent.tasks.engine_exec import EngineSession
from agent.tasks.host import ImageHost
from agent.tasks.image import ImageContainer
from agent.tasks.image_spec import NetworkSettings
from agent.tasks.one_off import Handshake
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.upgrade import RawStream, upgrade
from swarm.errors import SwarmError
from swarm.model import Task

TRUNCATED_INPUT_GRACE: Final = 2
"""Seconds before a command is killed whose client has disconnected in the middle of its input.

It must have ended when its input is closed, or it could take the part for the whole.
"""

_DETACH_KEYS: Final = "ctrl-%5E,ctrl-_,ctrl-%5E,ctrl-_,ctrl-%5E"
"""A sequence that nobody types, because engines cannot turn detaching off."""


class OneOffContainer(ImageContainer):
    """The container of a one-off task of a service with an image."""

    def __init__(self, host: ImageHost, task: Task) -> None:
        super().__init__(host, task)
        self.handshake = Handshake()
        self._hostname = ""
        self._session: _Attachment | None = None

    async def fetch(self) -> None:
        with self.handshake.reporting():
            await super().fetch()
        _apply(await self.handshake.wait_for_client(), self._spec)
        self._hostname = self._spec.hostname
        self._spec.ClearField("hostname")  # It would otherwise become a DNS name of the task.

    async def create(self) -> None:
        with self.handshake.reporting():
            await super().create()

    def _request(
        self, engine: EngineVersion, network: NetworkSettings, secrets: Mapping[str, Path]
    ) -> dict[str, Any]:
        request = super()._request(engine, network, secrets)
        request["Hostname"] = self._hostname
        request["AttachStdin"] = request["StdinOnce"] = self._spec.open_stdin
        command = self.handshake.command
        if command and command.tty and all(command.size):
            request["HostConfig"]["ConsoleSize"] = list(command.size)
        return request

    async def start(self) -> None:
        try:
            with self.handshake.reporting():
                await super().start()
        except BaseException:
            await self._detach()
            raise
        self.handshake.finish(self._session)

    async def _start(self) -> None:
        await self._detach()  # An earlier container may have been pruned before it started.
        if command := self.handshake.command:
            engine = await self._engine.require()
            streams = f"stream=1&stdout=1&stderr=1&stdin={int(command.stdin)}"
            path = f"/containers/{self._id}/attach?{streams}&detachKeys={_DETACH_KEYS}"
            stream = await upgrade(engine.path, path)
            self._session = _Attachment(engine, self._id, stream, tty=command.tty)
        await super()._start()
        if command and self._session and all(command.size):  # for engines before API 1.42
            await self._session.resize(*command.size)

    async def _detach(self) -> None:
        if self._session is not None:
            await self._session.__aexit__()
            self._session = None

    async def attend(self) -> None:
        try:
            await super().attend()
        finally:
            self.handshake.finish()


def _apply(command: Command, spec: specs_pb2.ContainerSpec) -> None:
    """Change a container's spec as ``docker compose run`` does. No templates are expanded."""
    if command.entrypoint is not None:
        spec.command[:] = command.entrypoint or [""]  # [""] clears the image's command.
        spec.ClearField("args")
    if command.argv:
        spec.args[:] = command.argv
    kept = [entry for entry in spec.env if entry.partition("=")[0] not in command.env]
    spec.env[:] = [*kept, *(f"{name}={value}" for name, value in command.env.items())]
    spec.dir = command.cwd or spec.dir
    spec.user = command.user or spec.user
    spec.tty = command.tty
    spec.open_stdin = command.stdin


class _Attachment(EngineSession):
    """A session with the main command of a container."""

    def __init__(self, engine: Adapter, container_id: str, stream: RawStream, *, tty: bool) -> None:
        super().__init__(engine, f"/containers/{container_id}", stream, tty=tty)
        self._is_within_input = False

    async def _inspect(self) -> Mapping[str, Any]:
        state: Mapping[str, Any] = (await super()._inspect())["State"]
        has_ended = state["Status"] in {"exited", "stopped", "dead"}
        return state if has_ended else {**state, "ExitCode": None}

    async def write_stdin(self, data: bytes) -> None:
        self._is_within_input = not self._tty
        await super().write_stdin(data)

    async def close_stdin(self) -> None:
        self._is_within_input = False
        await super().close_stdin()

    async def signal(self, number: int) -> None:
        with contextlib.suppress(SwarmError):  # it has ended
            await self._engine.api.call("POST", f"{self._path}/kill", query={"signal": str(number)})

    async def hang_up(self) -> None:
        """End a command whose input is cut short. Others stop when their job is removed."""
        if self._is_within_input:
            query = {"t": str(TRUNCATED_INPUT_GRACE)}
            await self._engine.api.call("POST", f"{self._path}/stop", query=query)
