"""Describes an overlap between an overlay network and a local network of a container engine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarm.reports.problems import Problem

DOCKER: Final = "Docker"
GATEWAY_BRIDGE: Final = "docker_gwbridge"
"""The network through which Docker connects containers on overlay networks to the outside."""

_DOCKER_REMEDIES: Final = {
    GATEWAY_BRIDGE: (
        "drain the node, stop its standalone containers on overlay networks, and run"
        f" 'docker network rm {GATEWAY_BRIDGE}' there, so that Docker chooses another subnet;"
        " then make the node active again"
    ),
    "bridge": "set 'bip' in the node's /etc/docker/daemon.json to a free range, and restart Docker",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SubnetOverlap:
    """A local network with addresses of an overlay. ``diagnostics.proto`` documents the fields."""

    engine: str = ""
    local_network: str = ""
    local_subnet: str = ""
    overlay_network: str = ""
    overlay_subnet: str = ""

    @property
    def is_gateway_bridge(self) -> bool:
        """Whether the local network is the one that most containers on an overlay also join."""
        return (self.engine, self.local_network) == (DOCKER, GATEWAY_BRIDGE)

    @property
    def problem(self) -> Problem:
        """A description that names both networks, and the remedy."""
        overlay = "an overlay network"
        if self.overlay_network:
            overlay = f"the overlay network {self.overlay_network}"
        text = (
            f"the {self.engine} network {self.local_network} ({self.local_subnet})"
            f" overlaps {overlay} ({self.overlay_subnet})"
        )
        remedy = f"remove {self.local_network}, and create it again with another subnet"
        if self.engine == DOCKER:
            remedy = _DOCKER_REMEDIES.get(self.local_network, remedy)
        return Problem(text=text, remedy=remedy)
