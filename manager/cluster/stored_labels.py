"""Tolerates stored labels that would be refused today.

Stored data: a label may have been stored before managers validated it. It never blocks an update
that leaves it unchanged, and ``swarm doctor`` reports it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import NamedTuple

from swarm.errors import InvalidArgumentError
from swarm.model import ServiceSpec
from swarm.settings.label_intent import unwrap
from swarm.specs import container_of


class _Label(NamedTuple):
    on_container: bool
    key: str
    value: str


def check_changes(
    check: Callable[[ServiceSpec], None], spec: ServiceSpec, stored: ServiceSpec | None
) -> None:
    """Validate an updated spec, ignoring unchanged labels that were already invalid."""
    try:
        check(spec)
    except InvalidArgumentError:
        if stored is None or _passes(check, stored):
            raise
        invalid = _own_labels(stored)
        for label in sorted(invalid):
            if _passes(check, _without(stored, invalid - {label})):
                invalid.remove(label)
        check(_without(spec, invalid))


def _passes(check: Callable[[ServiceSpec], None], spec: ServiceSpec) -> bool:
    try:
        check(spec)
    except InvalidArgumentError:
        return False
    return True


def _own_labels(spec: ServiceSpec) -> set[_Label]:
    own = set()
    places = ((False, spec.annotations.labels), (True, container_of(spec.task).labels))
    for on_container, labels in places:
        for key, value in labels.items():
            if unwrap(key).lower().startswith("overswarm"):
                own.add(_Label(on_container, key, value))
    return own


def _without(spec: ServiceSpec, omitted: Collection[_Label]) -> ServiceSpec:
    labels = dict(spec.annotations.labels)
    task = spec.task
    container = container_of(task)
    for label in _own_labels(spec).intersection(omitted):
        if label.on_container:
            del container.labels[label.key]
        else:
            del labels[label.key]
    if task.container is not None:
        task = replace(task, container=container.SerializeToString())
    return replace(spec, annotations=replace(spec.annotations, labels=labels), task=task)
