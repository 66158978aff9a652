"""Describes a port that a deployment is going to publish."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from swarm.settings import addressing, allowlists

if TYPE_CHECKING:
    from swarm.docker.convert import Json


class OpenPort(NamedTuple):
    """A port without an allowlist.

    Attributes:
        key: the port's name in labels, such as ``8080/tcp``.
        published: its number on the host, or 0 for any.
        target: its number in the container.
        protocol: its protocol's name.
        is_host_mode: whether it bypasses the routing mesh.
        has_address: whether a label says on which addresses it is published, even if on all.
        network_mode: the service's setting in the Compose file.
        networks: the definitions of the service's networks in the Compose file.
        prefixes: the host addresses on which it is published. Empty means all.
    """

    key: str
    published: int
    target: int
    protocol: str
    is_host_mode: bool
    has_address: bool
    network_mode: str
    networks: Sequence[Json]
    prefixes: Sequence[str] = ()


def advice(key: str) -> str:
    """Return how to state who may reach a port, which ends every refusal of it."""
    return (
        f"add {allowlists.CLIENTS}.{key} to deploy.labels, with the clients' addresses,"
        f' "{allowlists.NONE}" for only the nodes themselves, or "{allowlists.ANY}" for everyone'
    )


def address_advice(key: str, address: str) -> str:
    """Return how to keep a port on one host address."""
    return f'add {addressing.PUBLISH}.{key}: "{address}" to deploy.labels'
