"""Decides which of a service's restrictions survive a deployment or a rollback.

Both replace all labels. A restriction that a command has set must stay, whereas one from the file
goes when the file drops it. The label ``overswarm.from-file`` tells them apart: it has a digest of
each restriction that the file had at the last deployment. Any other one counts as a command's.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import Final

from swarm.model import PortConfig, ServiceSpec
from swarm.settings import addressing, allowlists, policy
from swarm.settings.addressing import PUBLISH
from swarm.settings.allowlists import CLIENTS
from swarm.settings.policy import ALLOW, OUTBOUND, STACK_LABEL
from swarm.settings.port_moves import KEPT, Port, PortLabels
from swarm.settings.port_restrictions import key_for, restricted_labels, widened_ports
from swarm.settings.rule_widths import allows_more
from swarm.status_messages import KEEPS_RESTRICTIONS

FROM_FILE: Final = "overswarm.from-file"

_NO_DIGESTS: Final = "none"


class Occasion(Enum):
    """Why a service's labels are replaced."""

    DEPLOYMENT = auto()
    ROLLBACK = auto()
    """A port's restriction from a file gets its earlier value, or stays if there was none."""
    AUTOMATIC_ROLLBACK = auto()
    """No port's restriction becomes wider."""


def family_of(key: str, value: str) -> str:
    """Return a restriction's key without its port, or an empty string for another label."""
    if key in {ALLOW, OUTBOUND}:
        return key
    if allowlists.is_setting(key, value):
        return CLIENTS
    if addressing.is_publish_key(key) and addressing.is_setting(key, value):
        return PUBLISH
    return KEPT if key.startswith(f"{KEPT}.") else ""


def restrictions(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that restrict a service's ports or connections."""
    return {key: value for key, value in labels.items() if family_of(key, value)}


def from_file(labels: Mapping[str, str]) -> dict[str, str]:
    """Return a file's labels with the record of its restrictions."""
    digests = sorted(_digest(*label) for label in restrictions(labels).items())
    return dict(labels) | ({FROM_FILE: ",".join(digests)} if digests else {})


def with_record(labels: Mapping[str, str]) -> dict[str, str]:
    """Return labels with an empty record if a stack's service has restrictions, but no record.

    A file never has the record, so its labels then differ from those that a command sends back.
    """
    needs_record = STACK_LABEL in labels and restrictions(labels)
    return ({FROM_FILE: _NO_DIGESTS} if needs_record else {}) | dict(labels)


def keep_restrictions(current: ServiceSpec, wanted: ServiceSpec, occasion: Occasion) -> ServiceSpec:
    """Return the spec that replaces ``current``: ``wanted``, with the restrictions that stay."""
    old = current.annotations.labels
    recorded = _record(old)
    commanded = set_by_commands(old)
    is_deployment = occasion is Occasion.DEPLOYMENT
    spec = wanted
    for family in (CLIENTS, PUBLISH):
        spec = _labelled(spec, _with_ports_closed(current, spec, family, occasion))
    labels = dict(spec.annotations.labels)
    for key in sorted({ALLOW, OUTBOUND} & commanded.keys()):
        if key in labels:
            is_lifted = is_deployment and _digest(key, labels[key]) not in recorded
            if is_lifted or not allows_more(key, labels[key], old[key]):
                continue
        labels[key] = old[key]
    if not is_deployment and labels != wanted.annotations.labels:
        # The file is unchanged, so its next deployment must not count as a new value.
        digests = recorded | _record(labels)
        labels |= {FROM_FILE: ",".join(sorted(digests))} if digests else {}
    return _labelled(spec, labels)


def explain(name: str, wanted: Mapping[str, str], kept: Mapping[str, str]) -> str:
    """Return a clause with the command that turns the ``kept`` restrictions into the wanted ones.

    It is empty if they are the same.
    """
    old, new = restrictions(kept), restrictions(wanted)
    options = [f"--label-rm={key}" for key in sorted(old.keys() - new.keys())]
    options += [f"--label-add={key}={new[key]}" for key in sorted(new) if new[key] != old.get(key)]
    command = shlex.join(["swarm", "service", "update", *options, name])
    return f"{KEEPS_RESTRICTIONS}; to lift them, run: {command}" if options else ""


def set_by_commands(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the restrictions among a service's labels that its file has not set."""
    recorded = _record(labels)
    held = restrictions(labels)
    return {key: value for key, value in held.items() if _digest(key, value) not in recorded}


def _with_ports_closed(
    current: ServiceSpec, wanted: ServiceSpec, family: str, occasion: Occasion
) -> Mapping[str, str]:
    """Return the labels of ``wanted``, with the restrictions of one family that stay."""
    labels = wanted.annotations.labels
    old_ports, new_ports = _ports(current), _ports(wanted)
    held = restrictions(current.annotations.labels)
    if (held, old_ports) == (restrictions(labels), new_ports):
        return labels
    commanded = set_by_commands(current.annotations.labels)
    moved = PortLabels(family, commanded, old_ports).for_ports(new_ports)
    waiting = {key: value for key, value in moved.items() if family_of(key, value) == KEPT}
    if not new_ports:
        return ({family: moved[family]} if family in moved else {}) | dict(labels) | waiting
    if occasion is not Occasion.DEPLOYMENT:
        moved = PortLabels(family, held, old_ports).for_ports(new_ports)
    if not moved:
        return labels
    recorded = _record(current.annotations.labels)
    unmoved = {(port.number, port.protocol) for port in set(old_ports) & set(new_ports)}
    unaffected = unmoved - {widened.port for widened in widened_ports(current, wanted, family)}

    def is_lifted(port: tuple[int, str]) -> bool:
        new_key, old_key = key_for(labels, family, port), key_for(moved, family, port)
        if not new_key or occasion is Occasion.AUTOMATIC_ROLLBACK:
            return False
        if occasion is Occasion.ROLLBACK:
            return _digest(old_key, moved[old_key]) in recorded
        is_less_specific = new_key == family != old_key
        return _digest(new_key, labels[new_key]) not in recorded and not is_less_specific

    closed = _labelled(wanted, moved)
    relaxed = [
        widened
        for widened in widened_ports(closed, wanted, family)
        if widened.port not in unaffected and not is_lifted(widened.port)
    ]
    return restricted_labels(moved, wanted, family, relaxed) | waiting


def _ports(spec: ServiceSpec) -> list[Port]:
    configs: Sequence[PortConfig] = spec.endpoint.ports if spec.endpoint else ()
    return [Port.of(config) for config in configs]


def _labelled(spec: ServiceSpec, labels: Mapping[str, str]) -> ServiceSpec:
    return replace(spec, annotations=replace(spec.annotations, labels=labels))


def _record(labels: Mapping[str, str]) -> set[str]:
    return set(labels.get(FROM_FILE, _NO_DIGESTS).split(",")) - {_NO_DIGESTS}


def _digest(key: str, value: str) -> str:
    return policy.label_digest(key, value).hex()
