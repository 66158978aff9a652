"""Warns when an update lifts the restriction of a published port."""

from __future__ import annotations

from collections.abc import Iterator

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import ServiceSpec
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS, Allowlist, range_keys, show
from swarm.settings.policy import STACK_LABEL
from swarm.settings.port_restrictions import widened_ports
from swarm.util.port_ranges import MAX_LISTED_PORTS, show_ranges


def access_warnings(old: specs_pb2.ServiceSpec, new: specs_pb2.ServiceSpec) -> Iterator[str]:
    """Yield a warning for each port that loses a restriction altogether."""
    name = old.annotations.name
    old_labels = old.annotations.labels
    new_labels = new.annotations.labels
    if old_labels == new_labels:
        return
    where = "under deploy.labels" if STACK_LABEL in new_labels else "with --label-add"
    old_spec = codec.decode(ServiceSpec, old)
    new_spec = codec.decode(ServiceSpec, new)
    for family, extent in ((CLIENTS, "to all clients"), (PUBLISH, "on all addresses")):
        for ports, key, before, after in _widened(old_spec, new_spec, family):
            if after is None:
                label = f"{key}={show(before).replace(' ', '')}"
                yield (
                    f"port {ports} of service {name} is now open {extent}: to restrict it"
                    f" again, set {label} {where}"
                )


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
