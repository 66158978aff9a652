"""Validates a service's allowlists, and reports the node feature that they require."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from manager.cluster.network_spec import is_local
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import Network, ServiceSpec
from swarm.settings import allowlists
from swarm.specs import container_of


def check_allowlists(spec: ServiceSpec, networks: Iterable[Network]) -> None:
    """Refuse an allowlist that is invalid, misplaced or unenforceable on the service's networks."""
    labels = spec.annotations.labels
    ports = spec.endpoint.ports if spec.endpoint else ()
    drivers = (network.spec.driver_config for network in networks if is_local(network.spec))
    for error in allowlists.errors(labels, ports, {driver.name for driver in drivers if driver}):
        raise InvalidArgumentError(error)
    if not ports:
        return
    for key, value in container_of(spec.task).labels.items():
        if allowlists.is_intended(key, value) and not allowlists.is_setting(
            key, labels.get(key, "")
        ):
            raise InvalidArgumentError(
                f"{key[:80]} is a label of the service, not of its containers: set it with --label,"
                " or under deploy.labels in a stack file"
            )


def check_replaced_list(current: ServiceSpec, spec: ServiceSpec) -> None:
    """Reject an update that replaces an allowlist with an invalid value.

    The new value could otherwise be ignored, which would open the ports to all clients.
    """
    key = allowlists.CLIENTS
    old = current.annotations.labels.get(key, "")
    new = spec.annotations.labels.get(key)
    has_ports = spec.endpoint is not None and spec.endpoint.ports
    if has_ports and new not in {None, old} and allowlists.is_setting(key, old):
        allowlists.parse_label(key, spec.annotations.labels[key])


def requirements(spec: ServiceSpec) -> Iterator[tuple[Feature, str]]:
    """Yield the node feature that a service's allowlists require, and the label that needs it."""
    if key := allowlists.effective_key(spec):
        yield Feature.CLIENT_LISTS, f"label {key}"
