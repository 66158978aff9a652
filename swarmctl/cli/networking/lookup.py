"""Finds networks for the commands that use gRPC."""

from __future__ import annotations

from swarm.client import Client
from swarm.contract import PREDEFINED_LABEL
from swarm.errors import NotFoundError
from swarm.model import Network
from swarm.util.lookup import lookup
from swarmctl.text import natural


def all_networks(client: Client) -> list[Network]:
    """Return the user-visible networks, sorted by name. A worker returns only those it uses."""
    visible = [
        network
        for network in client.networks()
        if PREDEFINED_LABEL not in network.spec.annotations.labels
    ]
    return sorted(visible, key=lambda network: natural(network.spec.annotations.name))


def find_network(client: Client, text: str) -> Network:
    """Return the network with this ID, name or unambiguous ID prefix.

    Raises:
        NotFoundError: no network matches.
        InvalidArgumentError: several networks match.
    """
    match = lookup(
        "network",
        text,
        all_networks(client),
        lambda network: (network.id, network.spec.annotations.name),
    )
    if match is None:
        raise NotFoundError(f"network {text} not found")
    return match
