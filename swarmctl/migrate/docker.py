"""The Docker Engine API calls that a migration makes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from swarm.contract import DOCKER_SOCKET, RUN_DIR
from swarm.docker.activation import users_command
from swarm.docker.client import Engine, EngineError
from swarm.docker.containers import InspectedContainer
from swarm.errors import InvalidArgumentError, UnavailableError

DEFAULT_SOCKET: Final = "/run/docker.sock"
MOVED_SOCKET: Final = "/run/docker-engine.sock"
"""Path of the engine's socket while our daemon occupies the default path."""

CALL_TIMEOUT: Final = 90.0


class Docker:
    """A synchronous client for this host's Docker engine.

    Its methods raise the same errors as :class:`swarm.docker.client.Engine`.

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
        """Send a request to the engine and return the JSON response."""

        async def call() -> Any:
            engine = Engine(self.path, timeout=CALL_TIMEOUT)
            try:
                return await engine.call(method, path, body, query=query)
            finally:
                await engine.close()

        with users_command():
            return asyncio.run(call())

    def answers(self) -> bool:
        try:
            self.call("GET", "/_ping")
        except UnavailableError:
            return False
        return True

    def is_own_socket(self, path: str) -> bool:
        """Return whether ``path`` is this engine's socket, or our API socket that replaces it."""
        own = {_canonical(str(self.path))}
        if own <= {DEFAULT_SOCKET, MOVED_SOCKET}:
            own = {DEFAULT_SOCKET, MOVED_SOCKET, f"{RUN_DIR}/{DOCKER_SOCKET}"}
        return _canonical(path) in own or os.path.realpath(path) in own

    def containers(self, *, stopped: bool = False) -> list[InspectedContainer]:
        """Return the details of all running containers, and optionally of the stopped ones too."""
        details = []
        for listed in self.call("GET", "/containers/json", query={"all": str(int(stopped))}):
            with contextlib.suppress(EngineError):  # it has been removed
                details.append(self.call("GET", f"/containers/{listed['Id']}/json"))
        return details

    def networks(self) -> list[dict[str, Any]]:
        """Return the details of all networks, from the engine's own copy where it has one."""
        details = []
        for listed in self.call("GET", "/networks"):
            with contextlib.suppress(EngineError):  # it has been removed
                details.append(self.call("GET", f"/networks/{listed['Id']}"))
        return details

    def disconnect(self, container: str, network: str) -> None:
        """Disconnect a container from a network, even if the network no longer exists."""
        self.call(
            "POST", f"/networks/{network}/disconnect", {"Container": container, "Force": True}
        )

    def root(self) -> Path:
        """Return the engine's data directory, usually ``/var/lib/docker``."""
        return Path(self.call("GET", "/info")["DockerRootDir"])

    def swarm(self) -> dict[str, Any]:
        """Return the swarm section of ``docker info``."""
        swarm: dict[str, Any] = self.call("GET", "/info").get("Swarm") or {}
        return {"LocalNodeState": "inactive", "NodeID": "", "ControlAvailable": False, **swarm}

    def unlock_key(self) -> str:
        return str(self.call("GET", "/swarm/unlockkey")["UnlockKey"])

    def nodes(self) -> list[dict[str, Any]]:
        nodes: list[dict[str, Any]] = self.call("GET", "/nodes")
        return nodes

    def update_node(self, node_id: str, **changes: object) -> None:
        """Change fields of a node's spec, such as ``Role``."""
        node = self.call("GET", f"/nodes/{node_id}")
        spec = {**node["Spec"], **changes}
        if spec != node["Spec"]:
            version = {"version": str(node["Version"]["Index"])}
            self.call("POST", f"/nodes/{node_id}/update", spec, version)

    def tasks_on(self, node_id: str) -> list[dict[str, Any]]:
        filters = {"filters": json.dumps({"node": {node_id: True}})}
        tasks: list[dict[str, Any]] = self.call("GET", "/tasks", query=filters)
        return tasks


def hostname(node: Mapping[str, Any]) -> str:
    return str(node.get("Description", {}).get("Hostname") or node["ID"])


def manager_addresses(swarm: Mapping[str, Any]) -> list[str]:
    """Return the managers' addresses from the result of :meth:`Docker.swarm`."""
    return [peer["Addr"] for peer in swarm.get("RemoteManagers") or ()]


def _canonical(path: str) -> str:
    path = os.path.normpath(path)
    return path.removeprefix("/var") if path.startswith("/var/run/") else path
