"""The Docker Engine API calls that a migration makes."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from swarm.docker.client import Engine
from swarm.errors import InvalidArgumentError

DEFAULT_SOCKET: Final = "/run/docker.sock"
CALL_TIMEOUT: Final = 90.0


class Docker:
    """The engine of this host. Its methods raise as :class:`swarm.docker.client.Engine`.

    Args:
        socket: a path or ``unix://PATH``; by default ``DOCKER_HOST``, or Docker's usual socket.
    """

    def __init__(self, socket: str = "") -> None:
        socket = socket or os.environ.get("DOCKER_HOST") or DEFAULT_SOCKET
        if "://" in socket.removeprefix("unix://"):
            raise InvalidArgumentError(
                f"{socket} is not a local socket: specify Docker's with --engine"
            )
        self.path = Path(socket.removeprefix("unix://"))

    def call(
        self, method: str, path: str, body: object = None, query: Mapping[str, str] | None = None
    ) -> Any:
        """Return the JSON that the engine answers."""

        async def call() -> Any:
            engine = Engine(self.path, timeout=CALL_TIMEOUT)
            try:
                return await engine.call(method, path, body, query=query)
            finally:
                await engine.close()

        return asyncio.run(call())

    def root(self) -> Path:
        """Return the engine's data directory, usually ``/var/lib/docker``."""
        return Path(self.call("GET", "/info")["DockerRootDir"])

    def swarm(self) -> dict[str, Any]:
        """Return what ``docker info`` says about swarm mode."""
        swarm: dict[str, Any] = self.call("GET", "/info").get("Swarm") or {}
        return {"LocalNodeState": "inactive", "NodeID": "", "ControlAvailable": False, **swarm}

    def nodes(self) -> list[dict[str, Any]]:
        nodes: list[dict[str, Any]] = self.call("GET", "/nodes")
        return nodes

    def update_node(self, node_id: str, **changes: str) -> None:
        """Change fields of a node's spec, such as ``Role``."""
        node = self.call("GET", f"/nodes/{node_id}")
        if (spec := {**node["Spec"], **changes}) != node["Spec"]:
            version = {"version": str(node["Version"]["Index"])}
            self.call("POST", f"/nodes/{node_id}/update", spec, version)

    def tasks_on(self, node_id: str) -> list[dict[str, Any]]:
        filters = {"filters": json.dumps({"node": {node_id: True}})}
        tasks: list[dict[str, Any]] = self.call("GET", "/tasks", query=filters)
        return tasks


def hostname(node: Mapping[str, Any]) -> str:
    return str(node.get("Description", {}).get("Hostname") or node["ID"])
