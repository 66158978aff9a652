"""The calls through which the agent reaches a container engine and its containers."""

from __future__ import annotations

import asyncio
import importlib
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from agent.engines import gateways, links, plugin
from agent.linux.empty_namespaces import empty_namespaces
from agent.linux.init_process import InitProcess
from agent.runtime.watcher import NamespaceCheck
from swarm.docker import sockets

if TYPE_CHECKING:
    from agent.engines.docker import Docker


async def _load_docker() -> Callable[[Path], Docker]:
    """Import the adapter for Docker, which needs the HTTP library."""
    module = await asyncio.to_thread(importlib.import_module, "agent.engines.docker")
    adapter: type[Docker] = module.Docker
    return adapter


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineParts:
    """Functions that use an engine's sockets, or its containers' processes and interfaces.

    The simulation passes models of them.
    """

    load_docker: Callable[[], Awaitable[Callable[[Path], Docker]]] = _load_docker
    root_of: Callable[[Path], Path] = sockets.root_of
    serve_driver: Callable[
        [socket.socket, Mapping[str, plugin.Call]], Coroutine[Any, Any, None]
    ] = plugin.serve
    await_link: Callable[[str, str], Awaitable[str]] = links.await_link
    read_bridge: gateways.BridgeReader = gateways.read_bridge
    processes: type[InitProcess] = InitProcess
    find_empty: NamespaceCheck = empty_namespaces


ENGINE_PARTS: Final = EngineParts()
