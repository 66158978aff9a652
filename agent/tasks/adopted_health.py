"""Watches the health of an earlier agent's tasks until a manager assigns them again.

Without its assignment, a task has no :class:`~agent.tasks.task.ServiceTask` that would do so.
"""

from __future__ import annotations

from typing import Final

import structlog

from agent.networks import Networks
from agent.tasks.host import ImageHost
from swarm.errors import SwarmError

INTERVAL: Final = 2.0
"""Seconds before each round of inspections. The first should end before gossip starts."""

log = structlog.get_logger(component="tasks")


async def watch_adopted_health(host: ImageHost) -> None:
    """Keep :attr:`Networks.unhealthy` current until the node has its assignments."""
    session = host.session
    without_check: set[str] = set()
    while not await session.changes.until(lambda: session.has_all_tasks, INTERVAL):
        containers = _unconfirmed_containers(host.networks) - without_check
        if not containers:
            return
        for container_id in sorted(containers):
            try:
                if not await _update_health(host, container_id):
                    without_check.add(container_id)
            except SwarmError as error:  # The last result stands. The node reports an outage.
                log.debug("container.unreadable", container=container_id, reason=str(error))


def _unconfirmed_containers(networks: Networks) -> set[str]:
    """Return the IDs of the engine's containers that have an unconfirmed endpoint."""
    endpoints = (own for own in networks.attachments() if own.endpoint_id in networks.unconfirmed)
    return {own.container_id for own in endpoints if own.owner.is_foreign}


async def _update_health(host: ImageHost, container_id: str) -> bool:
    """Record whether a container's health check has failed, and return whether it has one."""
    description = await host.engine.call("GET", f"/containers/{container_id}/json")
    # Imported lazily, so that hosts without an engine never load the HTTP library.
    from agent.tasks.health import Health

    health = Health(description)
    if health.has_failed:
        host.networks.unhealthy.add(container_id)
    else:
        host.networks.unhealthy.discard(container_id)
    return bool(health.command)
