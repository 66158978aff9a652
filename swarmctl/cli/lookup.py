"""Finds networks and services by id, name or id prefix, for commands that use gRPC."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from swarm.client import Client
from swarm.contract import PREDEFINED_LABEL
from swarm.errors import NotFoundError
from swarm.lookup import lookup
from swarm.model import Network, Service
from swarmctl.cli.output import natural

T = TypeVar("T")


def find(kind: str, text: str, objects: Sequence[T], names: Callable[[T], tuple[str, str]]) -> T:
    """Return the object with this id, name or unambiguous id prefix; ``names`` returns the id and name of an object.

    Raises:
        NotFoundError: there is none.
        InvalidArgumentError: there are several.
    """
    found = lookup(kind, text, objects, names)
    if found is None:
        raise NotFoundError(f"{kind} {text} not found")
    return found


def all_networks(client: Client) -> list[Network]:
    """Return the networks that users see; on a worker, those in use on this host."""
    return sorted(
        (
            each
            for each in client.networks()
            if PREDEFINED_LABEL not in each.spec.annotations.labels
        ),
        key=lambda each: natural(each.spec.annotations.name),
    )


def find_network(client: Client, text: str) -> Network:
    """Find a network. Raises as :func:`find`."""
    return find(
        "network", text, all_networks(client), lambda each: (each.id, each.spec.annotations.name)
    )


def find_service(client: Client, text: str) -> Service:
    """Find a service. Raises as :func:`find`."""
    return find(
        "service", text, client.services(), lambda each: (each.id, each.spec.annotations.name)
    )
