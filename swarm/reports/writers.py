"""Detects services in which two tasks could write to the same data. This module does no I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

from swarm.contract import SCHEDULER_LABEL, STICKY_LABEL
from swarm.model import ServiceSpec
from swarm.settings.local_data import is_data, is_labelled_sticky, is_per_task
from swarm.settings.shared_mounts import SHARED_MOUNTS_LABEL, is_shared
from swarm.specs import mounts_of, placement_of, update_config_of

SECOND_WRITER: Final = "a second database or server on the same files can destroy them"
"""The reason in a warning to a user who starts a container beside a service's task."""


class Risk(NamedTuple):
    """A warning that two tasks could write to the same data, with its remedy."""

    text: str
    fix: str


def inherited_data(spec: ServiceSpec) -> list[str]:
    """Return the volumes and host paths that both a task and its replacement write to.

    Those that the service's labels let several writers use do not count.
    """
    sources = set()
    for mount in filter(is_data, mounts_of(spec.task)):
        if not (is_per_task(mount.source) or is_shared(spec.annotations.labels, mount.target)):
            sources.add(mount.source)
    return sorted(sources)


def must_stop_first(spec: ServiceSpec) -> bool:
    """Return whether a task must end before its replacement starts, whatever the update order."""
    return is_labelled_sticky(spec) and bool(inherited_data(spec))


def start_first_orders(spec: ServiceSpec) -> list[str]:
    """Return the operations (``update``, ``rollback``) for which a service uses start-first."""
    kinds = ("update", "rollback")
    return [kind for kind in kinds if update_config_of(spec, rollback=kind != "update").start_first]


def sticky_warnings(spec: ServiceSpec) -> list[str]:
    """Return warnings about concurrent writes and the update order of a sticky service."""
    if not must_stop_first(spec) or SCHEDULER_LABEL in spec.annotations.labels:
        return []
    warnings = [f"{risk.text}; {risk.fix}" for risk in two_writers(spec)]
    if start_first_orders(spec):
        warnings.append(
            f"service {spec.annotations.name} is sticky, so its tasks stop first: with start-first,"
            f" two of them would write to {', '.join(inherited_data(spec))}"
        )
    return warnings


def two_writers(spec: ServiceSpec) -> list[Risk]:
    """Return the ways in which two tasks could write to a service's data at the same time.

    The result is empty if the service is explicitly labelled as not sticky.
    """
    name = spec.annotations.name
    labels = spec.annotations.labels
    data = inherited_data(spec)
    if not data or SCHEDULER_LABEL in labels:
        return []
    orders = start_first_orders(spec)
    if orders and STICKY_LABEL not in labels:
        options = " ".join(f"--{kind}-order stop-first" for kind in orders)
        text = (
            f"service {name} has the order start-first, so a task and its replacement can both"
            f" write to {', '.join(data)}"
        )
        fix = (
            f"run 'swarm service update {options} {name}' or change the order in the stack file;"
            f" if the data may be shared, name those mounts in the label {SHARED_MOUNTS_LABEL}"
        )
        return [Risk(text, fix)]
    shared = [source for source in data if ".Task.Slot" not in source]
    replicas = spec.replicated.replicas if spec.replicated else 0
    if (
        is_labelled_sticky(spec)
        and shared
        and replicas > 1
        and placement_of(spec.task).max_replicas != 1
    ):
        text = f"replicas of service {name} that share a node all write to {', '.join(shared)}"
        fix = (
            f"run 'swarm service update --replicas-max-per-node 1 {name}' or use"
            " max_replicas_per_node in the stack file, and release slots that share a home already"
        )
        return [Risk(text, fix)]
    return []
