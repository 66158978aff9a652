"""Detects service updates that relax the access restrictions of published ports.

Two families of labels restrict a port: ``overswarm.clients`` limits the clients' addresses, and
``overswarm.publish`` limits the nodes' addresses.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple, TypeAlias

from swarm.model import ServiceSpec
from swarm.settings import addressing, allowlists
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS, Allowlist
from swarm.util.ip import IPNetwork
from swarm.util.port_ranges import show_ranges

_Port: TypeAlias = tuple[int, str]
_UNRESTRICTED: Final = {CLIENTS: allowlists.ANY, PUBLISH: "0.0.0.0/0, ::/0"}
"""Maps each port restriction label to the value that allows every address."""
_MAX_OVERRIDES: Final = 64
"""Maximum number of labels that are added for single ports."""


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
        if after is None or not all(covers(before, prefix) for prefix in after):
            widened.append(WidenedPort(port, before, after))
    return widened


def key_for(labels: Mapping[str, str], family: str, port: _Port) -> str:
    """Return a family's most specific key that names a port, valid or not, or an empty string."""
    return next((key for key in _keys(labels, family, port) if key in labels), "")


def restricted_labels(
    kept: Mapping[str, str], spec: ServiceSpec, family: str, relaxed: Collection[WidenedPort]
) -> dict[str, str]:
    """Return a spec's labels, in which the ``relaxed`` ports have their restriction in ``kept``."""
    labels = dict(spec.annotations.labels)
    if not relaxed:
        return labels
    wanted = {port: _allowed(labels, family, port) for port in _ports(spec)}
    wanted.update((widened.port, widened.before) for widened in relaxed)
    ranges = {*allowlists.range_keys(labels), *allowlists.range_keys(kept)}
    if family == CLIENTS and len(ranges) > 1 and not ranges <= labels.keys():  # They may overlap.
        return _with_compact_labels(labels, family, wanted)
    # Copy the labels as the user wrote them.
    for widened in relaxed:
        source = key_for(kept, family, widened.port)
        labels[source] = kept[source]
        while (key := key_for(labels, family, widened.port)) != source:
            del labels[key]
    # A copied or removed label may cover other ports too. Override it for those.
    wrong = [port for port in wanted if _allowed(labels, family, port) != wanted[port]]
    if len(wrong) > _MAX_OVERRIDES:
        return _with_compact_labels(labels, family, wanted)
    for number, protocol in wrong:
        prefixes = wanted[number, protocol]
        value = _UNRESTRICTED[family] if prefixes is None else allowlists.show(prefixes)
        labels[f"{family}.{number}/{protocol}"] = value
    return labels


def _keys(labels: Mapping[str, str], family: str, port: _Port) -> tuple[str, ...]:
    if family == CLIENTS:
        return allowlists.keys_for(*port, labels)
    number, protocol = port
    return f"{family}.{number}/{protocol}", f"{family}.{number}", family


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


def covers(prefixes: tuple[IPNetwork, ...], inner: IPNetwork) -> bool:
    """Return whether one of some prefixes contains another prefix."""
    return inner in prefixes or any(
        inner.network_address in outer and inner.prefixlen >= outer.prefixlen for outer in prefixes
    )
