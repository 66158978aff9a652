"""Keeps the labels that protect a service if a stack file lacks them, or an update has no labels.

Tools such as Dokploy build each spec anew without labels, and discard the API's warnings.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import structlog

from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2, specs_pb2
from swarm.contract import STICKY_LABEL
from swarm.docker.predefined import PREDEFINED
from swarm.errors import InvalidArgumentError
from swarm.model import PortConfig, PublishMode, ServiceSpec
from swarm.settings import addressing, kept_restrictions
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS
from swarm.settings.kept_restrictions import Occasion, family_of
from swarm.settings.policy import OUTBOUND
from swarm.settings.port_moves import KEPT, Port, PortLabels
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.specs.sticky import is_deployment

_OF_PORTS: Final = frozenset({CLIENTS, PUBLISH, KEPT})

log = structlog.get_logger(component="engineapi")


def keep_restrictions(
    call: Call, spec: specs_pb2.ServiceSpec, current: specs_pb2.ServiceSpec | None = None
) -> list[str]:
    """Give a stack file's spec the restrictions that commands have set, and return a warning."""
    labels = spec.annotations.labels
    asked_for = dict(labels)
    # 'docker service scale' looks like a deployment, but sends the stored labels back.
    if is_deployment(call, spec) and (current is None or labels != current.annotations.labels):
        labels.update(kept_restrictions.from_file(labels))
        if current is not None:
            old, new = codec.decode(ServiceSpec, current), codec.decode(ServiceSpec, spec)
            kept = kept_restrictions.keep_restrictions(old, new, Occasion.DEPLOYMENT)
            labels.clear()
            labels.update(kept.annotations.labels)
    labels.update(kept_restrictions.with_record(labels))
    return _kept_warnings(asked_for, spec)


def kept_by_rollback(before: objects_pb2.Service, after: objects_pb2.Service) -> list[str]:
    """Return a warning if a rollback has kept restrictions that the previous spec lacks."""
    has_no_target = before.rollback_target in {
        objects_pb2.ROLLBACK_TARGET_REPEATED,
        objects_pb2.ROLLBACK_TARGET_SUPERSEDED,
    }
    if has_no_target and before.spec == after.spec:
        return []
    return _kept_warnings(before.previous_spec.annotations.labels, after.spec)


def _kept_warnings(asked_for: Mapping[str, str], spec: specs_pb2.ServiceSpec) -> list[str]:
    name = spec.annotations.name
    clause = kept_restrictions.explain(name, asked_for, spec.annotations.labels)
    return [f"service {name}: {clause}"] if clause else []


async def keep_protection(
    call: Call, spec: specs_pb2.ServiceSpec, current: specs_pb2.ServiceSpec
) -> list[str]:
    """Copy a service's protective labels into its new spec, and return warnings that say so.

    The restrictions of ports are never left out, so the update is refused if they cannot apply.
    """
    new = codec.decode(ServiceSpec, spec)
    old = codec.decode(ServiceSpec, current)
    stored = old.annotations.labels
    labels = {key: value for key, value in stored.items() if _is_protective(key, value)}
    if not labels:
        return []
    is_unchanged = (old.endpoint, old.task.networks) == (new.endpoint, new.task.networks)
    kept = labels if is_unchanged else _adapted(labels, old, new, await _drivers(call, new))
    spec.annotations.labels.update(kept)
    name = current.annotations.name
    warnings = []
    if kept:
        warnings.append(
            f"service {name} keeps {', '.join(sorted(kept))}, because the request has no Labels:"
            " to remove a label, use --label-rm, or send Labels without it"
        )
    if OUTBOUND in labels and OUTBOUND not in kept:
        log.warning("service.labels.lost", service=name, labels=[OUTBOUND])
        warnings.append(
            f"service {name} loses {OUTBOUND}, which cannot apply to its new ports and"
            " networks: check whether it needs another restriction"
        )
    return warnings


async def _drivers(call: Call, spec: ServiceSpec) -> set[str]:
    """Return the drivers of a service's networks. The predefined ones may not be stored yet."""
    predefined = {network.id: codec.encode(network) for network in PREDEFINED}
    drivers = set()
    for config in spec.task.networks or spec.networks:
        network = predefined.get(config.target) or await call.daemon.networks.find(config.target)
        drivers.add(network.spec.driver_config.name or "overlay")
    return drivers


def _adapted(
    labels: Mapping[str, str], old: ServiceSpec, new: ServiceSpec, drivers: set[str]
) -> dict[str, str]:
    """Return the protective labels for a service's new ports and network drivers."""
    kept = {key: value for key, value in labels.items() if family_of(key, value) not in _OF_PORTS}
    ports = [Port.of(port) for port in _ports(new)]
    targets = {(port.target, port.protocol) for port in ports}
    for family in (CLIENTS, PUBLISH):
        restrictions = PortLabels(family, labels, [Port.of(port) for port in _ports(old)])
        kept |= restrictions.for_ports(ports)
        for port in restrictions.restricted() if "host" in drivers else ():
            if family == PUBLISH or (port.target, port.protocol) not in targets:
                raise InvalidArgumentError(
                    f"on the host's network, port {port.target} would lose its restriction by"
                    f" {family}: choose another network, or send Labels without that restriction"
                )
    # A host-mode port on some addresses only puts the service on the ingress network too.
    published = addressing.parse_lenient(kept)
    has_ingress = any(
        port.publish_mode is PublishMode.INGRESS or published.prefixes(port) for port in _ports(new)
    )
    if drivers - {"overlay"} or not (drivers or has_ingress):
        kept.pop(OUTBOUND, None)
    return kept


def _is_protective(key: str, value: str) -> bool:
    """Return whether a label restricts a service's traffic, or keeps it with its data."""
    return key == STICKY_LABEL or bool(family_of(key, value))


def _ports(spec: ServiceSpec) -> Sequence[PortConfig]:
    return spec.endpoint.ports if spec.endpoint else ()
