"""Warns when an update or rollback lifts a service's network restrictions."""

from __future__ import annotations

from collections.abc import Iterator

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import ServiceSpec
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS, Allowlist, range_keys, show
from swarm.settings.policy import ALLOW, OUTBOUND, STACK_LABEL
from swarm.settings.port_restrictions import widened_ports
from swarm.util.port_ranges import MAX_LISTED_PORTS, show_ranges


def access_warnings(
    old: specs_pb2.ServiceSpec, new: specs_pb2.ServiceSpec, *, replaces_spec: bool
) -> Iterator[str]:
    """Yield a warning for each port that loses a restriction.

    ``replaces_spec`` is true for deployments and rollbacks, which undo earlier edits as a side
    effect. They also get warnings about restrictions that become wider and rules that disappear.
    """
    name = old.annotations.name
    old_labels = old.annotations.labels
    new_labels = new.annotations.labels
    if old_labels == new_labels:
        return
    where = "under deploy.labels" if STACK_LABEL in new_labels else "with --label-add"
    old_spec = codec.decode(ServiceSpec, old)
    new_spec = codec.decode(ServiceSpec, new)
    for family, everything, more in (
        (CLIENTS, "to all clients", "to more clients"),
        (PUBLISH, "on all addresses", "on more addresses"),
    ):
        for ports, key, before, after in _widened(old_spec, new_spec, family):
            if after is not None and not replaces_spec:
                continue
            extent = everything if after is None else f"{more} ({show(after)})"
            label = f"{key}={show(before).replace(' ', '')}"
            yield (
                f"port {ports} of service {name} is now open {extent}: to restrict it"
                f" again, set {label} {where}"
            )
    for key in (ALLOW, OUTBOUND):
        if replaces_spec and key in old_labels and key not in new_labels:
            label = f"{key}={old_labels[key]}"
            yield f"service {name} has lost its rules: to restore them, set {label!r} {where}"


def _widened(
    old: ServiceSpec, new: ServiceSpec, family: str
) -> Iterator[tuple[str, str, Allowlist, Allowlist]]:
    """Yield each relaxed port or range, a label key for it, and its old and new restrictions.

    Ports are merged only if the service already needs nodes that support ranges.
    """
    widened = widened_ports(old, new, family)
    has_ranges = family == CLIENTS and range_keys(old.annotations.labels)
    if not has_ranges and len(widened) <= MAX_LISTED_PORTS:
        for (number, protocol), before, after in widened:
            yield f"{number}/{protocol}", f"{family}.{number}/{protocol}", before, after
        return
    groups: dict[tuple[Allowlist, Allowlist], list[tuple[int, str]]] = {}
    for port, before, after in widened:
        groups.setdefault((before, after), []).append(port)
    for change, ports in groups.items():
        for text in show_ranges(ports):
            can_be_named = family == CLIENTS or "-" not in text
            yield text, f"{family}.{text}" if can_be_named else family, *change
