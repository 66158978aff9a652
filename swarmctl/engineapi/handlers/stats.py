"""Handles ``/containers/NAME/stats``, adding the interfaces that the engine does not know.

The agent puts some interfaces into a container itself, such as the one for published ports.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

from swarm.docker.client import EngineError
from swarm.docker.containers import InspectedContainer, ListedContainer, endpoints_of
from swarm.docker.interface_names import NAME_OPTION, temporary_prefix
from swarm.docker.process import answering_process
from swarm.errors import HostError
from swarm.linux.traffic import ADDED, ADDED_OR_ATTACHED, read_counters
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import JSON_TYPE, Response, StreamResponse, Write
from swarmctl.engineapi.upstream.containers import find_container
from swarmctl.engineapi.upstream.engine_state import EngineDownError

PING_SECONDS: Final = 10.0
"""Timeout for finding the engine's process. Without it, samples are passed on unchanged."""

_NEVER: Final = "0001-"
"""Prefix of Go's zero time, which is a sample's timestamp if its container is not running."""


async def stats(call: Call) -> Response | StreamResponse:
    is_stream = "stream" not in call.query or call.flag("stream")
    container = _Container(call)
    if not is_stream:
        response = await call.ask_engine()
        if response.status == 200:
            response.body = await container.complete(response.body)
        return response
    if await container.find() is None:
        response = await container.inspect()  # for the engine's own error response
        if response.status != 200:
            return response
    open_stream = partial(call.engine.lines, call.version, f"{container.path}/stats", call.query)
    if call.flag("one-shot"):  # Docker 28 refuses this for a stream, and Docker 29 ignores it.
        try:
            async with contextlib.aclosing(open_stream()) as samples:
                await anext(samples, None)
        except EngineError:
            return await call.ask_engine()  # for the engine's own error response

    async def produce(write: Write) -> None:
        try:
            async with contextlib.aclosing(open_stream()) as samples:
                async for sample in samples:
                    await write(await container.complete(sample))
        except EngineError as error:
            if error.code != 404:  # A container's removal is the normal end of its stream.
                raise

    return StreamResponse(content_type=JSON_TYPE, produce=produce, follows=True, is_resumable=True)


class _Container:
    """Reads the counters of a container's interfaces, also after the container has restarted."""

    def __init__(self, call: Call) -> None:
        self._position = call.exchange.position
        self._position.setdefault("container", call.name)
        self._engine = call.engine
        self._pid = self._engine_pid = 0
        self._chosen_names: dict[str, str] = {}  # by the prefix of the name that the engine knows

    @property
    def path(self) -> str:
        return f"/containers/{quote(self._position['container'], safe='')}"

    async def find(self) -> ListedContainer | None:
        """Look up the container without changing it, and refer to it by its ID from now on."""
        listed = await find_container(self._engine, self._position["container"])
        if listed is not None:
            self._position["container"] = listed["Id"]
        return listed

    async def inspect(self) -> Response:
        """Look up the container's process, and return the engine's response."""
        status, kind, body = await self._engine.forward("GET", f"{self.path}/json", None)
        if status == 200:
            container: InspectedContainer = json.loads(body)
            self._position["container"] = container["Id"]
            self._pid = container["State"]["Pid"]
            self._chosen_names = _chosen_names(container)
            if socket := self._engine.monitor.find():
                with contextlib.suppress(OSError, HostError):
                    self._engine_pid = await asyncio.to_thread(
                        answering_process, socket, PING_SECONDS
                    )
        return Response(status=status, body=body, headers={"Content-Type": kind})

    async def complete(self, line: bytes) -> bytes:
        """Add the missing interfaces to one of the engine's samples."""
        sample = json.loads(line.strip() or b"{}")
        if sample.get("read", _NEVER).startswith(_NEVER):
            return line
        counters = self._read_counters()
        if counters is None:
            with contextlib.suppress(EngineDownError):  # A stopping engine still sends samples.
                await self.inspect()
            counters = self._read_counters() or {}
        # Podman may list its own interfaces under other names.
        ours = ADDED_OR_ATTACHED if self._engine.monitor.facts.is_docker else ADDED
        listed = sample.get("networks") or {}
        missing = [name for name in counters if ours.fullmatch(name) and name not in listed]
        shown = {}
        for name, values in listed.items():
            chosen = self._chosen_names.get(name.rstrip("0123456789"), name)
            shown[name if name in counters else chosen] = values
        if not missing and shown == listed:
            return line
        sample["networks"] = shown | {name: counters[name] for name in missing}
        return json.dumps(sample, separators=(",", ":")).encode() + b"\n"

    def _read_counters(self) -> dict[str, dict[str, int]] | None:
        engine = Path(f"/proc/{self._engine_pid}")
        # The container's PID is valid in the engine's PID namespace.
        return read_counters(engine / f"root/proc/{self._pid}", engine)


def _chosen_names(container: InspectedContainer) -> dict[str, str]:
    names = {}
    for endpoint in endpoints_of(container).values():
        if name := (endpoint.get("DriverOpts") or {}).get(NAME_OPTION):
            names[temporary_prefix(endpoint["EndpointID"])] = name
    return names
