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
    # Copy the labels as the user wrote them.
    for widened in widened_ports(current, restored, family):
        wanted[widened.port] = widened.before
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
