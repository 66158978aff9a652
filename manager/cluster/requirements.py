"""Ensures that the nodes support every feature that the stored settings need.

A setting is refused while a node lacks its feature (:mod:`manager.cluster.features`). Conversely, a
node that lacks a feature is refused while a setting needs it.

Compatibility with 0.1: its managers are refused permanently once any feature has been used.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, TypeAlias

from manager.cluster import (
    allowlists,
    devices,
    homes,
    network_options,
    policy,
    schedules,
    service_addressing,
)
from manager.cluster.features import lacks, require_feature
from manager.cluster.nodes import runs_own_agent
from manager.store import Transaction, View, log_format
from swarm.contract import REFUSED_PREFIX, STICKY_LABEL
from swarm.errors import PreconditionError
from swarm.features import Feature
from swarm.model import NetworkSpec, Node, NodeDescription, NodeRole, ServiceSpec
from swarm.settings import interfaces
from swarm.settings.allowlists import range_keys
from swarm.settings.devices import PRIVILEGED
from swarm.settings.label_values import boolean_of
from swarm.util.port_ranges import MAX_LISTED_PORTS

Requirement: TypeAlias = tuple[Feature, str]
"""A feature and the setting that needs it, such as ``label overswarm.vip``."""


def _boolean_spellings(spec: ServiceSpec) -> Iterator[Requirement]:
    labels = spec.annotations.labels
    for key in (STICKY_LABEL, PRIVILEGED):
        if boolean_of(labels, key) is not None and labels[key] not in {"true", "false"}:
            yield Feature.BOOLEANS, f"a value other than true or false in label {key}"


def _port_ranges(spec: ServiceSpec) -> Iterator[Requirement]:
    if spec.endpoint is None or not spec.endpoint.ports:
        return
    if len(spec.endpoint.ports) > MAX_LISTED_PORTS:
        yield Feature.PORT_RANGES, f"publishing more than {MAX_LISTED_PORTS} ports"
    for key in range_keys(spec.annotations.labels):
        yield Feature.PORT_RANGES, f"label {key}"


def _interface_names(spec: ServiceSpec) -> Iterator[Requirement]:
    if interfaces.has_docker_names(spec.annotations.labels):
        yield Feature.INTERFACE_NAMES, f"label {interfaces.NAMES}"


_OF_SERVICES: Final[tuple[Callable[[ServiceSpec], Iterable[Requirement]], ...]] = (
    service_addressing.requirements,
    allowlists.requirements,
    _port_ranges,
    _interface_names,
    _boolean_spellings,
    devices.requirements,
    homes.requirements,
    schedules.requirements,
    policy.requirements,
)
_OF_NETWORKS: Final[tuple[Callable[[NetworkSpec], Iterable[Requirement]], ...]] = (
    network_options.network_requirements,
    policy.requirements,
)


_PER_TASK: Final = frozenset(
    {
        Feature.SCHEDULING,
        Feature.JOB_CONTROLS,
        Feature.POLICY,
        Feature.OUTBOUND_NAMES,
        Feature.BOOLEANS,
        Feature.BRIDGED_NETWORKS,
        Feature.LOW_VNIS,
    }
)
"""Features that are required only on managers.

Workers without them stay in the swarm, but get no containers that need them.
"""

_FORMATS: Final = {
    Feature.SCHEDULING: log_format.SCHEDULING_FORMAT,
    Feature.CLIENT_LISTS: log_format.ALLOWLISTS_FORMAT,
    Feature.PORT_RANGES: log_format.PORT_RANGES_FORMAT,
    Feature.LOW_VNIS: log_format.LOW_VNIS_FORMAT,
}


def use_features(tx: Transaction, spec: ServiceSpec | NetworkSpec) -> None:
    """Check that the nodes support the features of a spec, and record that they are in use.

    Raises the same errors as :func:`require_features`.
    """
    if needed := _requirements(spec):
        only_managers = all(feature in _PER_TASK for feature, _ in needed)
        try:
            nodes = tx.nodes.managers() if only_managers else tx.nodes.all()
            require_features(nodes, spec)
        except PreconditionError:
            if only_managers and needs_nothing_new(tx, spec):
                return  # the older managers must still be able to read the log
            raise
        if isinstance(spec, ServiceSpec):
            policy.check_running_tasks(tx, spec)
        for feature, _ in needed:
            tx.raise_format(_FORMATS.get(feature, log_format.FEATURES_FORMAT))


def needs_nothing_new(view: View, spec: ServiceSpec | NetworkSpec) -> bool:
    """Return whether the stored service already needs every feature that ``spec`` needs.

    Older managers may have stored such settings without checking them.
    """
    stored = view.services.find(spec.annotations.name) if isinstance(spec, ServiceSpec) else None
    return stored is not None and set(_requirements(spec)) <= set(_requirements(stored.spec))


def require_features(nodes: Collection[Node], spec: ServiceSpec | NetworkSpec) -> None:
    """Check that ``nodes`` support all features that a service or network spec requires.

    Raises:
        PreconditionError: some cannot. The error names them.
    """
    for feature, setting in _requirements(spec):
        concerned = [node for node in nodes if not _is_exempt(node.description, feature, spec)]
        if feature in _PER_TASK:
            concerned = [node for node in concerned if node.role is NodeRole.MANAGER]
        require_feature(concerned, feature, setting)


def unsupported(description: NodeDescription | None, spec: ServiceSpec | NetworkSpec) -> str:
    """Return why a node cannot honour a service or network spec, or an empty string."""
    return next((reason for _, reason in _unmet(description, spec)), "")


def why_refused(view: View, node_id: str, description: NodeDescription) -> str:
    """Return why a node may not open a session, or an empty string if it may.

    A node is refused if it joins without a feature that is in use, or has lost one.

    A node that is already known to lack a feature keeps its session. The setting then comes from
    managers that did not check it, and refusing all such nodes would stop the cluster. They get no
    tasks that need the feature.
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
                    f"{REFUSED_PREFIX}{description.hostname[:253] or node_id} {reason}; install the"
                    " current Overswarm on it, or remove that setting"
                )
    return ""


def _unmet(
    description: NodeDescription | None, spec: ServiceSpec | NetworkSpec
) -> Iterator[tuple[Feature, str]]:
    kind = "service" if isinstance(spec, ServiceSpec) else "network"
    for feature, setting in _requirements(spec):
        if feature in _PER_TASK:
            continue
        why = lacks(description, feature)
        if why and not _is_exempt(description, feature, spec):
            owner = f"{kind} {spec.annotations.name}"
            yield feature, f"{why}, which does not support {setting} of {owner}"


def _requirements(spec: ServiceSpec | NetworkSpec) -> list[Requirement]:
    needed: list[Requirement] = []
    if isinstance(spec, ServiceSpec):
        for service_requirements in _OF_SERVICES:
            needed.extend(service_requirements(spec))
    else:
        for network_requirements in _OF_NETWORKS:
            needed.extend(network_requirements(spec))
    return needed


def _is_exempt(
    description: NodeDescription | None, feature: Feature, spec: ServiceSpec | NetworkSpec
) -> bool:
    """Return whether a spec works on a node even if the node does not report ``feature``.

    This holds for fixed IPv4 addresses on Docker engines. They use whichever address the managers
    allocate, and never become managers themselves. Their interfaces always have Docker's names.
    """
    if feature is Feature.INTERFACE_NAMES:
        return not runs_own_agent(description)
    return (
        feature is Feature.FIXED_ADDRESSES
        and isinstance(spec, ServiceSpec)
        and not runs_own_agent(description)
        and not service_addressing.has_fixed_ipv6(spec)
    )
