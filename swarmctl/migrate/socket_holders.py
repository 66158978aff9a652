"""Restarts the standalone containers that mount Docker's socket, so that they see the swarm.

A mount keeps the socket that its path led to at the start. The agent replaces such tasks itself.
"""

from __future__ import annotations

from swarm.docker.client import EngineError
from swarmctl.migrate.host import Host
from swarmctl.migrate.inventory import Inventory


def restart(host: Host, before: Inventory) -> None:
    """Restart those that have not restarted since the inventory was taken."""
    for container in before.to_restart:
        try:
            state = host.docker.call("GET", f"/containers/{container.id}/json")["State"]
            if state["Running"] and state["StartedAt"] == container.started_at:
                host.progress.detail(f"restarting {container.name}")
                host.docker.call("POST", f"/containers/{container.id}/restart")
        except EngineError as error:
            host.progress.warn(f"cannot restart {container.name}: {error}")
