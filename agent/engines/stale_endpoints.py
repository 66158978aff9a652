"""Points containers that are not running at the current copies of their networks.

Docker remembers a container's networks by ID. A copy that is created again, for example after a
prune, has another ID, so the container could no longer start.

Source: moby ``daemon/container_operations.go``, ``updateNetworkSettings``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import structlog

from agent.engines.docker import Docker
from swarm.contract import KEPT_MAC_OPTION
from swarm.docker.client import EngineError

NOT_RUNNING: Final = ("created", "exited", "restarting")

log = structlog.get_logger(component="engines")


def stale_networks(container: Any, copies: Mapping[str, str]) -> list[str]:
    """Return the networks of which a container has an outdated ID. ``copies`` has IDs by name."""
    endpoints = container["NetworkSettings"]["Networks"] or {}
    names = (name for name in endpoints if name in copies)
    return [name for name in names if endpoints[name]["NetworkID"] not in {"", copies[name]}]


async def reconnect(docker: Docker, container_id: str, copies: Mapping[str, str]) -> None:
    """Replace a container's outdated network IDs, and keep all other settings of its endpoints.

    Each takes a single request, so an interruption never leaves the container without a network.
    """
    container = await docker.find_container(container_id)
    if container is None or container["State"]["Status"] not in NOT_RUNNING:
        return
    # No request reveals the MAC addresses that a user has chosen for a stopped container.
    saved = await docker.saved_container(container_id)
    saved_endpoints = (saved and saved["NetworkSettings"]["Networks"]) or {}
    for name in stale_networks(container, copies):
        settings = {**container["NetworkSettings"]["Networks"][name], "NetworkID": copies[name]}
        if mac := saved_endpoints.get(name, {}).get("DesiredMacAddress"):
            settings["MacAddress"] = mac
            settings["DriverOpts"] = {**(settings.get("DriverOpts") or {}), KEPT_MAC_OPTION: mac}
        try:
            await docker.connect(name, container_id, settings)
        except EngineError as error:
            # For a restarting container, Docker stores the settings and then fails to apply them.
            current = await docker.find_container(container_id)
            if current is not None and name in stale_networks(current, copies):
                log.warning(
                    "container.reconnect.failed",
                    container=container["Name"],
                    network=name,
                    reason=str(error),
                    remedy="use 'docker network connect' with settings that suit the network",
                )
