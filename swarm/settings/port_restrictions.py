"""Detects service updates that relax the access restrictions of published ports.

Two families of labels restrict a port: ``overswarm.clients`` limits the clients' addresses, and
``overswarm.publish`` limits the nodes' addresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple, TypeAlias

from swarm.model import ServiceSpec
from swarm.settings import addressing, allowlists
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS, Allowlist
from swarm.util.ip import IPNetwork
from swarm.util.port_ranges import MAX_LISTED_PORTS, show_ranges

_Port: TypeAlias = tuple[int, str]
_UNRESTRICTED: Final = {CLIENTS: allowlists.ANY, PUBLISH: "0.0.0.0/0, ::/0"}
"""Maps each port restriction label to the value that allows every address."""


class WidenedPort(NamedTuple):
    """A port whose restriction was relaxed. ``after`` is None if no restriction remains."""

    port: _Port
    before: tuple[IPNetwork, ...]
    after: Allowlist


def widened_ports(old: ServiceSpec, new: ServiceSpec, family: str) -> list[WidenedPort]:
    """Return the published ports that are less restricted in ``new`` than in ``old``.

    ``family`` is the key prefix of the labels to compare, such as ``overswarm.clients``.
    """
    widened = []
    for port in _ports(new):
        before = _allowed(old.annotations.labels, family, port)
        after = _allowed(new.annotations.labels, family, port)
        if before is None or before == after:
            continue
        if after is None or not all(_covers(before, prefix) for prefix in after):
            widened.append(WidenedPort(port, before, after))
    return widened


def keep_restrictions(current: ServiceSpec, restored: ServiceSpec) -> ServiceSpec:
    """Adjust the spec that a rollback restores, so that it relaxes no current port restriction."""
    for family in (CLIENTS, PUBLISH):
        labels = _restricted_labels(current, restored, family)
        restored = replace(restored, annotations=replace(restored.annotations, labels=labels))
    return restored


def _restricted_labels(current: ServiceSpec, restored: ServiceSpec, family: str) -> dict[str, str]:
    labels = dict(restored.annotations.labels)
    wanted = {port: _allowed(labels, family, port) for port in _ports(restored)}
    relaxed = widened_ports(current, restored, family)
    wanted.update((widened.port, widened.before) for widened in relaxed)
    has_ranges = family == CLIENTS and allowlists.range_keys(
        {**labels, **current.annotations.labels}
    )
    if relaxed and (has_ranges or len(wanted) > MAX_LISTED_PORTS):
        return _with_compact_labels(labels, family, wanted)
    # Copy the labels as the user wrote them.
    for widened in relaxed:
        number, protocol = widened.port
        for key in (f"{family}.{number}/{protocol}", f"{family}.{number}", family):
            if key in current.annotations.labels:
                labels[key] = current.annotations.labels[key]
                break
            labels.pop(key, None)
    # A copied label may cover other ports too. Override it for those.
    for (number, protocol), prefixes in wanted.items():
        if _allowed(labels, family, (number, protocol)) != prefixes:
            value = _UNRESTRICTED[family] if prefixes is None else allowlists.show(prefixes)
            labels[f"{family}.{number}/{protocol}"] = value
    return labels


def _with_compact_labels(
    labels: Mapping[str, str], family: str, wanted: Mapping[_Port, Allowlist]
) -> dict[str, str]:
    """Rewrite a family's labels for port ranges, which are too large for one label per port."""
    is_setting = allowlists.is_setting if family == CLIENTS else addressing.is_setting
    compact = {}
    for key, value in labels.items():
        if not (key.startswith(f"{family}.") and is_setting(key, value)):
            compact[key] = value
    groups: dict[Allowlist, list[_Port]] = {}
    for port, prefixes in wanted.items():
        groups.setdefault(prefixes, []).append(port)
    largest = max(groups.values(), key=len)
    for prefixes, ports in groups.items():
        value = _UNRESTRICTED[family] if prefixes is None else allowlists.show(prefixes)
        if family == CLIENTS:
            keys = [f"{family}.{text}" for text in show_ranges(ports)]
        elif ports is largest:
            keys = [family]
        else:
            keys = [f"{family}.{number}/{protocol}" for number, protocol in ports]
        compact.update(dict.fromkeys(keys, value))
    return compact


def _ports(spec: ServiceSpec) -> list[_Port]:
    if spec.endpoint is None:
        return []
    return [addressing.port_key(port) for port in spec.endpoint.ports]


def _allowed(labels: Mapping[str, str], family: str, port: _Port) -> Allowlist:
    if family == CLIENTS:
        return allowlists.clients_of(labels, *port)
    return addressing.parse_lenient(labels).prefixes_of(*port) or None


def _covers(prefixes: tuple[IPNetwork, ...], inner: IPNetwork) -> bool:
    return inner in prefixes or any(
        inner.network_address in outer and inner.prefixlen >= outer.prefixlen for outer in prefixes
    )
