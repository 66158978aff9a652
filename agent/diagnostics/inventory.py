"""Tells a deployment which volumes this node has, and which ports its other programs use."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import stat
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

from agent.engines.host import EnginePhase, HostEngine
from agent.linux import sockets
from agent.networks import Attachment
from agent.ports.hostports import HostPort
from swarm.contract import GOSSIP_PORT, PROJECT_LABEL, STACK_LABEL, TASK_LABEL
from swarm.docker.compose_labels import SERVICE_LABEL, compose_project, is_one_off
from swarm.reports.facts import ListenerFacts, VolumeFacts
from swarm.util.disk import on_disk

DISK_SECONDS: Final = 2.0
"""How long an answer waits for the disk that has the volumes."""

MAX_WRITERS: Final = 10
"""Maximum number of containers that an answer names for one volume."""


async def find_volumes(engine: HostEngine, names: Collection[str]) -> tuple[VolumeFacts, ...]:
    """Return those of the named volumes that exist. Raise UnavailableError in an engine outage."""
    if not names or engine.state.value.phase is EnginePhase.ABSENT:
        return ()
    volumes = (await engine.call("GET", "/volumes")).get("Volumes") or ()
    writers: dict[str, list[str]] = {volume["Name"]: [] for volume in volumes}
    for container in await engine.call("GET", "/containers/json") or ():
        if TASK_LABEL in (container.get("Labels") or {}):
            continue
        for mount in container.get("Mounts") or ():
            if mount.get("RW") and mount.get("Name") in writers:
                writers[mount["Name"]].append(container["Names"][0].removeprefix("/"))
    wanted = set(names)
    by_name = {volume["Name"]: volume for volume in volumes if volume["Name"] in wanted}
    plain = (it for it in by_name.values() if it.get("Driver") == "local" and not it.get("Options"))
    directories = [volume["Mountpoint"] for volume in plain]
    empty = await _empty_directories(directories) if directories else ()
    return tuple(
        VolumeFacts(
            name=name,
            mountpoint=by_name[name].get("Mountpoint", ""),
            writers=tuple(writers[name][:MAX_WRITERS]),
            driver=by_name[name].get("Driver", ""),
            options=by_name[name].get("Options") or {},
            is_empty=by_name[name].get("Mountpoint") in empty,
            stack=(by_name[name].get("Labels") or {}).get(STACK_LABEL, ""),
        )
        for name in sorted(by_name)
    )


async def _empty_directories(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the directories that are empty. On a stalled disk, none is known to be."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DISK_SECONDS):
            _, empty = await on_disk(find_paths, paths)
            return empty
    return ()


async def find_compose_services(engine: HostEngine, project: str) -> tuple[str, ...]:
    """Return a project's services that run under plain Compose, or may have data there."""
    if not project or engine.state.value.phase is EnginePhase.ABSENT:
        return ()
    query = {"all": "1", "filters": json.dumps({"label": [f"{PROJECT_LABEL}={project}"]})}
    services = set()
    for container in await engine.call("GET", "/containers/json", query=query) or ():
        labels = container.get("Labels") or {}
        matters = container["State"] == "running" or container.get("Mounts")
        if matters and compose_project(labels) == project and not is_one_off(labels):
            services.add(labels.get(SERVICE_LABEL, ""))
    return tuple(sorted(services))


def find_paths(paths: Iterable[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the paths that have content, and those that are empty directories. This blocks."""
    filled: list[str] = []
    empty: list[str] = []
    for path in paths:
        with contextlib.suppress(OSError, ValueError):
            if stat.S_ISDIR(Path(path).stat().st_mode):
                with os.scandir(path) as entries:
                    (filled if any(entries) else empty).append(path)
            else:
                filled.append(path)
    return tuple(filled), tuple(empty)


async def find_listeners(
    ports: Collection[int], attachments: Iterable[Attachment]
) -> tuple[ListenerFacts, ...]:
    """Return the users of some port numbers on this host, other than the routing mesh."""
    if not ports:
        return ()
    users = await asyncio.to_thread(_foreign_listeners)
    for attachment in attachments:
        for port in map(HostPort.parse, attachment.published):
            addresses = [str(prefix.network_address) for prefix in port.prefixes]
            for address in addresses or [str(port.address or "::")]:
                user = ListenerFacts(protocol=port.protocol, address=address, port=port.published)
                users.append(user)
    numbers = set(ports)
    return tuple(dict.fromkeys(user for user in users if user.port in numbers))


def _foreign_listeners() -> list[ListenerFacts]:
    """Return the host's listening sockets, without those by which this process holds ports."""
    own = _own_sockets()
    listening = list(sockets.listeners())
    own |= _own_sockets()  # The mesh may have taken a port meanwhile.
    return [
        ListenerFacts(protocol=sock.protocol, address=str(sock.ip), port=sock.port)
        for sock in listening
        if f"socket:[{sock.inode}]" not in own or sock.port == GOSSIP_PORT
    ]


def _own_sockets() -> set[str]:
    targets = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # It has been closed.
            targets.add(str(descriptor.readlink()))
    return targets
