"""Keeps Docker Swarm nodes apart from the settings that every node must support.

Such a setting is refused while a node lacks its feature (:mod:`manager.cluster.features`).
Conversely, a node that lacks a feature is refused while a setting needs it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from manager.cluster import allowlists, network_options, service_addressing
from manager.cluster.features import lacks, require_feature
from manager.store import View
from swarm.contract import REFUSED_PREFIX
from swarm.features import Feature
from swarm.model import NetworkSpec, NodeDescription, ServiceSpec
from swarm.settings.allowlists import range_keys
from swarm.util.port_ranges import MAX_LISTED_PORTS

Requirement: TypeAlias = tuple[Feature, str]
"""A feature and the setting that needs it, such as ``label overswarm.vip``."""


def _port_ranges(spec: ServiceSpec) -> Iterator[Requirement]:
    if spec.endpoint is None or not spec.endpoint.ports:
        return
    if len(spec.endpoint.ports) > MAX_LISTED_PORTS:
        yield Feature.PORT_RANGES, f"publishing more than {MAX_LISTED_PORTS} ports"
    for key in range_keys(spec.annotations.labels):
        yield Feature.PORT_RANGES, f"label {key}"


def _requirements(spec: ServiceSpec | NetworkSpec) -> Iterator[Requirement]:
    if isinstance(spec, NetworkSpec):
        yield from network_options.network_requirements(spec)
        return
    for feature, setting in service_addressing.requirements(spec):
        # Docker engines use whichever IPv4 address the managers allocate.
        if feature is not Feature.FIXED_ADDRESSES or service_addressing.has_fixed_ipv6(spec):
            yield feature, setting
    yield from allowlists.requirements(spec)
    yield from _port_ranges(spec)


def require_features(view: View, spec: ServiceSpec | NetworkSpec) -> None:
    """Check that all nodes support the features that a service or network spec requires.

    Raises:
        PreconditionError: some cannot. The error names them.
    """
    for feature, setting in _requirements(spec):
        require_feature(view.nodes.all(), feature, setting)


def unsupported(description: NodeDescription | None, spec: ServiceSpec | NetworkSpec) -> str:
    """Return why a node cannot honour a service or network spec, or an empty string."""
    return next((reason for _, reason in _unmet(description, spec)), "")


def why_refused(view: View, node_id: str, description: NodeDescription) -> str:
    """Return why a node may not open a session, or an empty string if it may.

    A node is refused if it joins without a feature that is in use, or has lost one.

    A node that is already known to lack a feature keeps its session. The setting was then stored
    without this check, as by Docker's managers before a migration, and refusing all such nodes
    would stop the cluster. They get no tasks that need the feature.
    """
    known = view.nodes.require(node_id).description
    lost = {
        feature for feature in Feature if lacks(description, feature) and not lacks(known, feature)
    }
    if not lost:
        return ""
    specs: list[ServiceSpec | NetworkSpec] = [service.spec for service in view.services]
    specs += (network.spec for network in view.networks)
    for spec in specs:
        for feature, reason in _unmet(description, spec):
            if feature in lost:
                return (
                    f"{REFUSED_PREFIX}{description.hostname[:253] or node_id} {reason}; migrate it"
                    " to Overswarm, or remove that setting"
                )
    return ""


def _unmet(
    description: NodeDescription | None, spec: ServiceSpec | NetworkSpec
) -> Iterator[tuple[Feature, str]]:
    kind = "service" if isinstance(spec, ServiceSpec) else "network"
    for feature, setting in _requirements(spec):
        if why := lacks(description, feature):
            owner = f"{kind} {spec.annotations.name}"
            yield feature, f"{why}, which does not support {setting} of {owner}"
