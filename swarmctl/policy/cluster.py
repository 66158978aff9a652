"""Fetches a cluster's service and network specs for the policy checks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from swarm.api.docker.swarmkit import control_pb2, objects_pb2
from swarmctl.warnings.policy import Specs

if TYPE_CHECKING:
    from swarm.client import Client


def read_specs(client: Client, *changed: objects_pb2.Network) -> Specs:
    """Fetch all service and network specs from the managers.

    The ``changed`` networks override the listed ones, which may be stale. Raises SwarmError on
    failure or on a worker.
    """
    services = client.control.ListServices(control_pb2.ListServicesRequest()).services
    networks = client.control.ListNetworks(control_pb2.ListNetworksRequest()).networks
    network_specs = {network.id: network.spec for network in (*networks, *changed)}
    return Specs((service.spec for service in services), network_specs)
