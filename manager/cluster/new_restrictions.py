"""Refuses a client's new restrictions if they would admit everything.

Stored ones never block an update that leaves them as they are, or a rollback.
"""

from __future__ import annotations

from manager.cluster.network_spec import is_local
from manager.cluster.service_spec import service_networks
from manager.store import View
from swarm.errors import InvalidArgumentError
from swarm.model import Network, NetworkSpec, ServiceSpec
from swarm.settings import policy
from swarm.settings.ineffective_restrictions import check_labels, check_mode
from swarm.settings.kept_restrictions import restrictions
from swarm.settings.labels import Place
from swarm.settings.policy import ALLOW, MODE, Mode, Ports
from swarm.specs import container_of


def check_service_restrictions(
    view: View, spec: ServiceSpec, stored: ServiceSpec | None = None
) -> None:
    """Check the restrictions of a service that are not in its ``stored`` spec."""
    stored = stored or ServiceSpec()
    labels = spec.annotations.labels
    check_labels(labels, Place.SERVICE, stored.annotations.labels.items())
    copies = restrictions(labels).items()
    known = container_of(stored.task).labels.items()
    check_labels(container_of(spec.task).labels, None, {*known, *copies})
    if ALLOW in labels:
        _check_modes(view, spec, stored)


def _check_modes(view: View, spec: ServiceSpec, stored: ServiceSpec) -> None:
    text = spec.annotations.labels[ALLOW]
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
    except InvalidArgumentError:  # An earlier release has stored it.
        return ()


def _overlays(view: View, spec: ServiceSpec) -> list[Network]:
    networks = (view.networks.resolve(config.target) for config in service_networks(spec))
    return [network for network in networks if not is_local(network.spec)]


def check_network_restrictions(spec: NetworkSpec) -> None:
    """Check the labels and driver options of a new network."""
    labels = spec.annotations.labels
    check_labels(labels, Place.NETWORK)
    check_labels(spec.driver_config.options if spec.driver_config else {}, Place.NETWORK_OPTION)
    if policy.targets_of(labels) and MODE not in labels:
        raise InvalidArgumentError(
            f"the rules of network {spec.annotations.name} would refuse nobody: add the label"
            f" {MODE}=enforce; 'audit' and 'open' accept rules without enforcing them"
        )
