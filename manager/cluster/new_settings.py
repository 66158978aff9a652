"""Refuses a client's new settings if they would have no effect.

Stored ones never block an update that leaves them as they are, or a rollback.
"""

from __future__ import annotations

from collections.abc import Mapping

from manager.cluster.network_spec import is_local
from manager.cluster.service_spec import service_networks
from manager.store import View
from swarm.errors import InvalidArgumentError
from swarm.model import Network, NetworkSpec, Service, ServiceSpec
from swarm.settings import policy
from swarm.settings.ineffective_labels import check_labels, check_mode, resembles_restriction
from swarm.settings.ineffective_values import value_errors
from swarm.settings.labels import Place
from swarm.settings.policy import ALLOW, MODE, Mode, Ports
from swarm.specs import container_of


def check_new_settings(spec: ServiceSpec, service: Service | None = None) -> None:
    """Check the labels and values of a spec that the stored ``service`` does not have.

    Those of its previous spec are accepted too, because the rollback of a release is an update. A
    mistyped restriction is accepted only where it cannot open a port.
    """
    stored = service.spec if service else ServiceSpec()
    previous = (service and service.previous_spec) or ServiceSpec()
    opens_ports = _has_ports(spec) and not _has_ports(stored)

    def accepted(current: Mapping[str, str], earlier: Mapping[str, str]) -> set[tuple[str, str]]:
        known = {*current.items(), *earlier.items()}
        harmless = {label for label in known if not resembles_restriction(*label)}
        return harmless if opens_ports else {*harmless, *current.items()}

    labels = spec.annotations.labels
    known = accepted(stored.annotations.labels, previous.annotations.labels)
    check_labels(labels, Place.SERVICE, known)
    known = accepted(container_of(stored.task).labels, container_of(previous.task).labels)
    # Some tools copy all labels of a service to its containers.
    check_labels(container_of(spec.task).labels, None, {*known, *labels.items()})
    for error in value_errors(spec.task):
        if error not in {*value_errors(stored.task), *value_errors(previous.task)}:
            raise InvalidArgumentError(error)


def _has_ports(spec: ServiceSpec) -> bool:
    return bool(spec.endpoint and spec.endpoint.ports)


def check_new_rules(view: View, spec: ServiceSpec, stored: ServiceSpec | None = None) -> None:
    """Refuse a service's new rules, or its new networks, if the rules would admit everything."""
    text = spec.annotations.labels.get(ALLOW)
    if text is None:
        return
    stored = stored or ServiceSpec()
    is_stored = stored.annotations.labels.get(ALLOW) == text
    networks = _overlays(view, spec)
    known = _overlays(view, stored) if is_stored else []
    if is_stored and networks == known:
        return
    if not networks:
        raise InvalidArgumentError(
            f"label {ALLOW} would refuse nobody, because it applies only on overlay networks:"
            " remove it; overswarm.clients restricts a published port"
        )
    modes = {policy.mode_of(network.spec.annotations.labels) for network in networks}
    ports = spec.endpoint.ports if spec.endpoint else ()
    targets = {Ports(it.protocol.name.lower(), it.target_port, it.target_port) for it in ports}
    if Mode.ENFORCE in modes and policy.only_confirms(_rules(text), targets):
        return
    for network in networks:
        if network not in known:
            check_mode(network.spec)


def _rules(text: str) -> tuple[policy.Rule, ...]:
    try:
        return policy.parse_allow(text)
    except InvalidArgumentError:  # Stored data: before 0.2, managers did not validate it.
        return ()


def _overlays(view: View, spec: ServiceSpec) -> list[Network]:
    networks = (view.networks.resolve(config.target) for config in service_networks(spec))
    return [network for network in networks if not is_local(network.spec)]


def check_new_network(spec: NetworkSpec) -> None:
    """Check the labels and driver options of a new network."""
    labels = spec.annotations.labels
    # Compatibility with 0.13: its 'swarm connectivity' gives the network its service's labels.
    if "overswarm.connectivity" not in labels:
        check_labels(labels, Place.NETWORK)
    check_labels(spec.driver_config.options if spec.driver_config else {}, Place.NETWORK_OPTION)
    if policy.targets_of(labels) and MODE not in labels:
        raise InvalidArgumentError(
            f"the rules of network {spec.annotations.name} would refuse nobody: add the label"
            f" {MODE}=enforce; 'audit' and 'open' accept rules without enforcing them"
        )
