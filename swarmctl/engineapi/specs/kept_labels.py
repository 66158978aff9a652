"""Keeps the labels that protect a service if an update has no ``Labels`` key.

Tools such as Dokploy build each spec anew without labels, and discard the API's warnings.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import structlog

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STICKY_LABEL
from swarm.docker.predefined import PREDEFINED
from swarm.model import PortConfig, PublishMode, ServiceSpec
from swarm.settings import allowlists
from swarm.settings.addressing import PUBLISH, port_key
from swarm.settings.allowlists import CLIENTS
from swarm.settings.labels import Place, find
from swarm.settings.policy import ALLOW, OUTBOUND
from swarmctl.engineapi.request import Call

PROTECTIVE: Final = frozenset({CLIENTS, PUBLISH, ALLOW, OUTBOUND, STICKY_LABEL})
"""The families of labels that restrict a service's traffic, or keep it with its data."""

log = structlog.get_logger(component="engineapi")


async def keep_protection(
    call: Call, spec: specs_pb2.ServiceSpec, current: specs_pb2.ServiceSpec
) -> list[str]:
    """Copy a service's protective labels into its new spec, and return warnings that say so.

    A label that the managers would refuse with the new ports or networks is left out.
    """
    new = codec.decode(ServiceSpec, spec)
    old = codec.decode(ServiceSpec, current)
    labels = _protective_labels(old, _ports(new))
    if not labels:
        return []
    is_unchanged = (old.endpoint, old.task.networks) == (new.endpoint, new.task.networks)
    kept = labels if is_unchanged else _applicable(labels, _ports(new), await _drivers(call, new))
    spec.annotations.labels.update(kept)
    name = current.annotations.name
    warnings = []
    if kept:
        warnings.append(
            f"service {name} keeps {', '.join(sorted(kept))}, because the request has no Labels:"
            " to remove a label, use --label-rm, or send Labels without it"
        )
    if lost := sorted(labels.keys() - kept.keys()):
        log.warning("service.labels.lost", service=name, labels=lost)
        warnings.append(
            f"service {name} loses {', '.join(lost)}, which cannot apply to its new ports and"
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


def _protective_labels(current: ServiceSpec, ports: Sequence[PortConfig]) -> dict[str, str]:
    """Return a service's protective labels. Those of a port follow it to a new published number."""
    stored = current.annotations.labels
    labels = {key: value for key, value in stored.items() if _family(key, value) in PROTECTIVE}
    old_ports = {port_key(port): port for port in _ports(current)}
    new_ports = {port_key(port): port for port in ports}
    removed = [port for key, port in old_ports.items() if key not in new_ports]
    by_target = {(port.target_port, port.protocol): port for port in removed}
    moved = {}
    for key, port in new_ports.items():
        former = by_target.get((port.target_port, port.protocol))
        if former is None or key in old_ports:
            continue
        for family in (CLIENTS, PUBLISH):
            named = [name for name in _port_labels(family, former) if name in labels]
            if named:
                moved[_port_labels(family, port)[0]] = labels[named[0]]
    return labels | moved


def _applicable(
    labels: Mapping[str, str], ports: Sequence[PortConfig], drivers: set[str]
) -> dict[str, str]:
    """Return the labels that can apply to a service with these ports and network drivers."""
    local_drivers = drivers - {"overlay"}
    has_network = bool(drivers) or any(port.publish_mode is PublishMode.INGRESS for port in ports)
    kept = dict(labels)
    for key, value in labels.items():
        family = _family(key, value)
        if family == CLIENTS and any(allowlists.errors({key: value}, ports, local_drivers)):
            del kept[key]
        elif family == PUBLISH and ports:
            covered = [port for port in ports if key in (PUBLISH, *_port_labels(PUBLISH, port))]
            has_host_port = any(port.publish_mode is PublishMode.HOST for port in covered)
            has_network |= has_host_port  # Such a port puts the service on the ingress network.
            if not covered or (has_host_port and local_drivers):
                del kept[key]
    if local_drivers or not has_network:
        kept.pop(OUTBOUND, None)
    return kept


def _family(key: str, value: str) -> str:
    """Return the key of a setting without its port, or an empty string for another label."""
    label = find(key, Place.SERVICE)
    return label.key if label is not None and label.is_setting(key, value) else ""


def _port_labels(family: str, port: PortConfig) -> tuple[str, str]:
    """Return the keys that name exactly one port, the more specific one first."""
    number, protocol = port_key(port)
    return f"{family}.{number}/{protocol}", f"{family}.{number}"


def _ports(spec: ServiceSpec) -> Sequence[PortConfig]:
    return spec.endpoint.ports if spec.endpoint else ()
