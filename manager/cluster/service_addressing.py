"""Applies the labels of :mod:`swarm.settings.addressing` to a service and its tasks.

Nothing here reads the store.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from manager.store import parse_address
from swarm import specs
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import EndpointResolutionMode, PortConfig, PublishMode, ServiceSpec, Task
from swarm.settings import addressing
from swarm.settings.addressing import ADDRESS, DISCOVERY, PUBLISH, SRV, VIP, Addressing
from swarm.util.ip import IPNetwork

_FEATURES: Final = {
    PUBLISH: Feature.PUBLISH_ADDRESSES,
    VIP: Feature.FIXED_ADDRESSES,
    ADDRESS: Feature.FIXED_ADDRESSES,
    DISCOVERY: Feature.TASK_NAMES,
    SRV: Feature.TASK_NAMES,
}


def addressing_of(spec: ServiceSpec) -> Addressing:
    """Return the addressing settings of a stored service, ignoring invalid labels.

    Stored data: before 0.2, managers did not validate them.
    """
    return addressing.parse_lenient(spec.annotations.labels)


def check_addressing(spec: ServiceSpec) -> None:
    """Check a service's addressing labels against the rest of its spec."""
    has_ports = bool(spec.endpoint and spec.endpoint.ports)
    settings = addressing.parse(spec.annotations.labels, has_ports=has_ports)
    if has_ports:
        _check_published(spec, settings)
    for address, count in Counter(address for address, _ in settings.fixed()).items():
        if count > 1:
            raise InvalidArgumentError(f"the labels give the address {address} more than once")
    if (
        settings.virtual_ips
        and spec.endpoint
        and spec.endpoint.mode is EndpointResolutionMode.DNSRR
    ):
        raise InvalidArgumentError(f"label {VIP}: a service in dnsrr mode has no virtual address")
    if not settings.slots:
        return
    label = f"label {ADDRESS}.{min(settings.slots)}"
    if spec.replicated is None:
        raise InvalidArgumentError(f"{label}: only replicated services can fix addresses of slots")
    for kind in ("update", "rollback"):
        if specs.update_config_of(spec, rollback=kind == "rollback").start_first:
            raise InvalidArgumentError(
                f"{label}: two tasks cannot have one address; use the {kind} order stop-first"
            )


def _check_published(spec: ServiceSpec, settings: Addressing) -> None:
    """Refuse a restriction of a port that is not published, which would leave another one open."""
    published = spec.endpoint.ports if spec.endpoint else ()
    ports = [addressing.port_key(port) for port in published]
    known: set[tuple[int, str]] = set()
    for number, protocol in ports:
        # A label applies to a port with one protocol, to a port with any, or to all ports.
        known |= {(number, protocol), (number, ""), (0, "")}
    for number, protocol in sorted(settings.publish.keys() - known):
        port = f"{number}/{protocol}" if protocol else f"{number}"
        raise InvalidArgumentError(
            f"label {PUBLISH}.{port}: the service does not publish port {port}; name the published"
            " port, or remove the label"
        )


def restricted_host_ports(spec: ServiceSpec) -> list[tuple[PortConfig, tuple[IPNetwork, ...]]]:
    """Return the host-mode ports that are limited to certain addresses, with those prefixes."""
    settings = addressing_of(spec)
    if spec.endpoint is None or not settings.publish:
        return []
    restricted = []
    for port in spec.endpoint.ports:
        prefixes = settings.prefixes(port)
        if port.publish_mode is PublishMode.HOST and prefixes:
            restricted.append((port, prefixes))
    return restricted


def requirements(spec: ServiceSpec) -> Iterator[tuple[Feature, str]]:
    """Yield the features that a service needs, each with a label that needs it."""
    labels = addressing.own_labels(spec.annotations.labels)
    if not labels:
        return
    for family, feature in _FEATURES.items():
        for key, value in labels:
            if key.startswith(family) and (key, value) != (DISCOVERY, "healthy"):
                yield feature, f"label {key[:80]}"
                break


def has_fixed_ipv6(spec: ServiceSpec) -> bool:
    """Return whether a service's labels set a fixed IPv6 address."""
    return any(address.version == 6 for address, _ in addressing_of(spec).fixed())


def has_stable_slots(spec: ServiceSpec) -> bool:
    """Return whether a service with N replicas must use exactly the slots 1 to N.

    That is the case when clients rely on its per-slot addresses or names.
    """
    settings = addressing_of(spec)
    return bool(settings.slots) or settings.early


def has_addressing(spec: ServiceSpec, task: Task) -> bool:
    """Return whether a task has the addresses and names that its service's labels ask for."""
    labels = spec.annotations.labels
    own_labels = task.service_annotations.labels
    if labels == own_labels:
        return True
    wanted = addressing_of(spec)
    actual = addressing.parse_lenient(own_labels)
    if (wanted.early, wanted.named_ports) != (actual.early, actual.named_ports):
        return False
    ports = spec.endpoint.ports if spec.endpoint and wanted.publish != actual.publish else ()
    if any(set(wanted.prefixes(port)) != set(actual.prefixes(port)) for port in ports):
        return False
    # A task keeps running if a label only pins an address that it already has.
    virtual_ips: set[object] = set(actual.virtual_ips)
    if task.endpoint is not None:
        virtual_ips.update(_parsed(vip.addr for vip in task.endpoint.virtual_ips))
    if not virtual_ips.issuperset(wanted.virtual_ips):
        return False
    addresses: set[object] = set(actual.slots.get(task.slot, ()))
    for attachment in task.networks:
        addresses.update(_parsed(attachment.addresses))
    return addresses.issuperset(wanted.slots.get(task.slot, ()))


def _parsed(texts: Iterable[str]) -> Iterator[object]:
    return map(parse_address, filter(None, texts))
