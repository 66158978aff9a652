"""Points containers that are not running at the current copies of their networks.

Docker remembers a container's networks by ID. A copy that is created again, for example after a
prune, has another ID, so the container could no longer start.

Source: moby ``daemon/container_operations.go``, ``updateNetworkSettings``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import structlog

from agent.engines.docker import Docker
from swarm.contract import KEPT_MAC_OPTION
from swarm.docker.client import EngineError
from swarm.docker.containers import ContainerJson, EndpointJson, endpoints_of

NOT_RUNNING: Final = ("created", "exited", "restarting")

log = structlog.get_logger(component="engines")


def stale_networks(container: ContainerJson, copies: Mapping[str, str]) -> list[str]:
    """Return the networks of which a container has an outdated ID. ``copies`` has IDs by name."""
    endpoints = endpoints_of(container)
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
    saved_endpoints = endpoints_of(saved) if saved else {}
    for name in stale_networks(container, copies):
        settings: EndpointJson = {**endpoints_of(container)[name], "NetworkID": copies[name]}
        if name in saved_endpoints and (mac := saved_endpoints[name].get("DesiredMacAddress")):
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
