"""Hides the names of standalone containers that end while Docker cannot report it.

Tasks have :mod:`agent.tasks.outage` for this.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from agent.engines.host import HostEngine
from agent.linux.empty_namespaces import empty_namespaces
from agent.networks import NetnsOwner, Networks
from agent.networks.adopted import NamespaceCheck
from agent.networks.attachment import Attachment, Exposure

INTERVAL: Final = 2.0
"""Seconds between searches for ended containers during an outage of the engine."""

CATCH_UP: Final = 10.0
"""Seconds that the engine gets after an outage to disconnect the containers that have ended."""

log = structlog.get_logger(component="engines")


async def hide_ended_containers(
    engine: HostEngine, networks: Networks, find_empty: NamespaceCheck = empty_namespaces
) -> None:
    """Look for containers without a process whenever the engine is down, until cancelled.

    Those that the engine keeps connected afterwards are announced again: their processes may just
    be invisible to the daemon.
    """
    hidden: list[Attachment] = []
    while True:
        if await engine.state.until(lambda: not engine.is_up, CATCH_UP if hidden else None):
            hidden += await _hide_ended(networks, find_empty)
            await asyncio.sleep(INTERVAL)
        else:
            while hidden:
                _expose(networks, hidden.pop(), Exposure.FULL, "the engine keeps it connected")


async def _hide_ended(networks: Networks, find_empty: NamespaceCheck) -> list[Attachment]:
    """Hide the endpoints of containers without a process, and return the newly hidden ones."""
    of_docker = (own for own in networks.attachments() if own.owner is NetnsOwner.DOCKER)
    standalone = [own for own in of_docker if own.service is None and not own.waiting]
    if not standalone:
        return []
    empty = await asyncio.to_thread(find_empty, {own.netns for own in standalone})
    ended = (own for own in standalone if own.netns in empty)
    reason = "its container has no process"
    return [own for own in ended if _expose(networks, own, Exposure.LOCATION, reason)]


def _expose(networks: Networks, endpoint: Attachment, exposure: Exposure, reason: str) -> bool:
    """Set how much is announced about an endpoint, and return whether that has changed."""
    network = networks.local.by_id.get(endpoint.network_id)
    if network is None or not network.expose(endpoint.endpoint_id, exposure):
        return False
    name = endpoint.container_name
    log.info("endpoint.reviewed", container=name, exposure=exposure.name, reason=reason)
    return True
