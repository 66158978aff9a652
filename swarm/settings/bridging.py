"""Checks that a bridged network has no setting that only a router can honour."""

from __future__ import annotations

from swarm.contract import LAYER2_OPTION
from swarm.errors import InvalidArgumentError
from swarm.model import NetworkSpec
from swarm.settings import policy
from swarm.settings.network_options import is_bridged


def asks_for_bridge(spec: NetworkSpec) -> bool:
    """Return whether a network's spec has the option that makes it bridged."""
    return spec.driver_config is not None and is_bridged(spec.driver_config.options)


def check_spec(spec: NetworkSpec) -> None:
    """Raise InvalidArgumentError if a bridged network is the ingress network or has a policy."""
    if not asks_for_bridge(spec):
        return
    if spec.ingress:
        raise InvalidArgumentError(
            f"the ingress network cannot be bridged: create it without --opt {LAYER2_OPTION}"
        )
    labels = spec.annotations.labels
    has_rules = any(key.startswith(f"{policy.ALLOW}.") for key in labels)
    if has_rules or policy.mode_of(labels) is not policy.Mode.OPEN:
        raise InvalidArgumentError(
            f"bridged network {spec.annotations.name} cannot have a policy, because its containers"
            f" can use any address: use a network without --opt {LAYER2_OPTION}"
        )
