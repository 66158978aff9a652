"""Checks the placements of external schedulers for what the managers do not enforce by default.

This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from manager.cluster.nodes import can_run
from manager.cluster.placement import Placer
from manager.cluster.tasks import is_active, is_live, may_run_command, runtime_of
from manager.scheduler.capacity import Capacity
from manager.scheduler.nodes import missing_plugins
from manager.store import Transaction, View, name_of
from swarm.model import Annotations, Node, Service, Task
from swarm.scheduler.constraints import has_platform, satisfies
from swarm.scheduler.model import (
    Conditions,
    PlacedTask,
    PlacementResult,
    Refusal,
    RefusalReason,
    TaskPlacement,
)
from swarm.settings import balancing
from swarm.settings.label_intent import unwrap
from swarm.specs import placement_of, resources_of

_CONTAINER_NAME: Final = re.compile(r"[\w-]+(\.[\w-]+)*", re.ASCII)


def place_checked(
    tx: Transaction,
    placements: Sequence[TaskPlacement],
    task_ids: Sequence[str],
    conditions: Conditions,
    *,
    report_violations: bool = False,
) -> list[PlacementResult]:
    """Create a task for each placement that meets the conditions, and return all results.

    Each placement is checked together with the tasks of the earlier ones.
    """
    placer = Placer(tx)
    rules = _Rules(tx)

    def place(placement: TaskPlacement, task_id: str) -> PlacementResult:
        if task_id in tx.tasks:  # created by a request that is too old to be remembered
            return placer.result_of(placement, task_id)
        if conditions.require_empty_slots and (refusal := _why_slot_is_taken(tx, placement)):
            return refusal
        if not (conditions.strict or report_violations):
            return placer.result_of(placement, task_id)
        violations = rules.violations_of(placement)
        if violations and conditions.strict:
            return violations[0]
        result = placer.result_of(placement, task_id)
        if not isinstance(result, PlacedTask):
            return result
        rules.reserve(tx.tasks.require(task_id))
        return replace(result, violations=violations)

    return list(map(place, placements, task_ids))


def _why_slot_is_taken(view: View, placement: TaskPlacement) -> Refusal | None:
    """Return a refusal if a placement's slot has a live task. Each node has its own slot 0."""
    service = view.services.get(placement.service_id)
    if service is None:
        return None
    # Only a replicated job numbers its slots from 0.
    if placement.slot or service.spec.replicated_job is not None:
        tasks = view.tasks.by_slot(service.id, placement.slot)
    else:
        tasks = view.tasks.by_node(placement.node_id)
    for task in tasks:
        is_in_slot = task.service_id == service.id and task.slot == placement.slot
        if is_in_slot and _occupies_slot(view, task):
            return Refusal(
                reason=RefusalReason.SLOT_TAKEN,
                message=f"the slot already has the task {name_of(task) or task.id}",
                help="release that task, and wait until it has stopped",
                node_id=task.node_id,
                service_id=service.id,
                task_id=task.id,
                holder=f"task {task.id}",
            )
    return None


def _occupies_slot(view: View, task: Task) -> bool:
    """Return whether a task is meant to run, or may still be running as far as managers know."""
    return is_live(task) and (is_active(task) or may_run_command(view, task))


class _Rules:
    """Finds the violations in the placements of one transaction."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._capacities: dict[str, Capacity] = {}

    def violations_of(self, placement: TaskPlacement) -> tuple[Refusal, ...]:
        """Return a placement's violations, or none if its node or service does not exist."""
        node = self._view.nodes.get(placement.node_id)
        service = self._view.services.get(placement.service_id)
        if node is None or service is None:
            return ()
        violations = [
            Refusal(reason=RefusalReason.NO_EFFECT, message=message, help=advice)
            for message, advice in _values_without_effect(placement, service)
        ]
        for reason, problem in self._problems_of(node, service):
            message = f"node {name_of(node) or node.id} {problem}"
            advice = "place the task on another node, or update the service"
            violations.append(Refusal(reason=reason, message=message, help=advice))
        return tuple(
            replace(violation, node_id=node.id, service_id=service.id) for violation in violations
        )

    def reserve(self, task: Task) -> None:
        """Count the reservations of a task whose placement has just been checked."""
        self._capacities[task.node_id].take(resources_of(task.spec).reservations, (), frozenset())

    def _problems_of(self, node: Node, service: Service) -> Iterator[tuple[RefusalReason, str]]:
        spec = service.spec.task
        tasks = self._view.tasks
        if not satisfies(spec.placement, node):
            constraints = ", ".join(placement_of(spec).constraints)[:200]
            yield RefusalReason.CONSTRAINT, f"does not satisfy the constraints {constraints}"
        if node.id not in self._capacities:
            self._capacities[node.id] = Capacity(node, tasks.reserving(node.id))
        if self._capacities[node.id].select(resources_of(spec).reservations) is None:
            yield RefusalReason.RESOURCES, "has too few resources left for the task's reservations"
        limit = placement_of(spec).max_replicas
        if limit and tasks.count_active(node.id, service.id) >= limit:
            yield RefusalReason.MAX_REPLICAS, f"has reached the limit of replicas per node, {limit}"
        if not has_platform(spec.placement, node):
            yield RefusalReason.NODE_UNSUITABLE, "has a platform that the service does not support"
        if not can_run(node.description, runtime_of(spec)):
            yield RefusalReason.NODE_UNSUITABLE, f"cannot run {runtime_of(spec)} tasks"
        if plugins := missing_plugins(node, spec):
            yield RefusalReason.NODE_UNSUITABLE, f"lacks the plugin {plugins[0]}"


def _values_without_effect(placement: TaskPlacement, service: Service) -> Iterator[tuple[str, str]]:
    """Yield a message and advice for each kind of value that would have no effect."""
    spec = service.spec
    if spec.replicated is not None and not placement.slot:
        yield "slot 0 is not a replica of a replicated service", "number the slots from 1"
    if placement.slot and (spec.global_ is not None or spec.global_job is not None):
        yield "the tasks of a global service have no slot numbers", "use slot 0"
    annotations = placement.annotations or Annotations()
    if annotations.name and not _CONTAINER_NAME.fullmatch(annotations.name):
        yield (
            f"{annotations.name[:100]!r} is not valid as a container name and a DNS name",
            "use only letters, digits, '-' and '_' between the dots",
        )
    for key in sorted(annotations.labels):
        if unwrap(key).lower().startswith("overswarm") and key not in balancing.KEYS:
            yield (
                f"the label {key[:100]!r} is not a setting of a task",
                f"set it on the service, or use one of {', '.join(balancing.KEYS)}",
            )
            break
    if annotations.indices:
        yield "indices have no effect", "use labels instead"
    if any(config.aliases or config.driver_attachment_opts for config in placement.networks):
        yield (
            "aliases and driver options have no effect in a placement",
            "set them on the service's networks",
        )
