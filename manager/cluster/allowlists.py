"""Validates a service's allowlists, and reports the node feature that they require."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from manager.cluster.network_spec import is_local
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import Network, ServiceSpec
from swarm.settings import allowlists


def check_allowlists(spec: ServiceSpec, networks: Iterable[Network]) -> None:
    """Refuse an allowlist that is invalid, or unenforceable on the service's networks."""
    labels = spec.annotations.labels
    ports = spec.endpoint.ports if spec.endpoint else ()
    drivers = (network.spec.driver_config for network in networks if is_local(network.spec))
    for error in allowlists.errors(labels, ports, {driver.name for driver in drivers if driver}):
        raise InvalidArgumentError(error)


def requirements(spec: ServiceSpec) -> Iterator[tuple[Feature, str]]:
    """Yield the node feature that a service's allowlists require, and the label that needs it."""
    if key := allowlists.effective_key(spec):
        yield Feature.CLIENT_LISTS, f"label {key}"
