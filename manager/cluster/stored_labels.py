"""Tolerates labels that an earlier release stored, but that would be refused today.

They never block an update that leaves them unchanged. ``swarm doctor`` reports them.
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
    places = ((False, spec.annotations.labels), (True, container_of(spec.task).labels))
    return {
        _Label(on_container, key, value)
        for on_container, labels in places
        for key, value in labels.items()
        if unwrap(key).lower().startswith("overswarm")
    }


def _without(spec: ServiceSpec, omitted: Collection[_Label]) -> ServiceSpec:
    labels, task = dict(spec.annotations.labels), spec.task
    container = container_of(task)
    for label in _own_labels(spec).intersection(omitted):
        del (container.labels if label.on_container else labels)[label.key]
    if task.container is not None:
        task = replace(task, container=container.SerializeToString())
    return replace(spec, annotations=replace(spec.annotations, labels=labels), task=task)
