"""Tells the constraint that ``swarm deploy`` has added to a service from the user's own."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import ServiceSpec
from swarm.settings.compose import CONTAINER_NAME, FIRST_NODE, HEALTH, PINNED_NODE
from swarm.specs import parse, placement_of

_SPELLINGS: Final = ("node.id==", "node.id == ")
"""Stored data: before 0.14, a temporary pin had the second spelling."""


def pin_of(spec: ServiceSpec) -> str:
    """Return the ID of the node to which ``swarm deploy`` has pinned a service, if any."""
    labels = spec.annotations.labels
    constraints = placement_of(spec.task).constraints
    named = [text for text in constraints if text.startswith(_SPELLINGS)]
    recorded = labels.get(PINNED_NODE, labels.get(FIRST_NODE))
    if recorded is not None:
        return recorded if any(prefix + recorded in named for prefix in _SPELLINGS) else ""
    # Stored data: before 0.12, only the spelling marked a permanent pin.
    is_deployed = HEALTH in labels or CONTAINER_NAME in labels
    if is_deployed and len(named) == 1 and " " not in named[0]:
        return named[0].partition("==")[2]
    return ""


def with_moved_pin(spec: ServiceSpec, old: str, new: str) -> ServiceSpec:
    """Return a spec whose pin names the node ``new``, if it names ``old`` now."""
    if pin_of(spec) != old:
        return spec
    placement = parse(specs_pb2.Placement(), spec.task.placement)
    moved = {prefix + old: prefix + new for prefix in _SPELLINGS}
    placement.constraints[:] = [moved.get(text, text) for text in placement.constraints]
    labels = {**spec.annotations.labels, PINNED_NODE: new}
    if FIRST_NODE in labels:
        labels[FIRST_NODE] = new
    return replace(
        spec,
        annotations=replace(spec.annotations, labels=labels),
        task=replace(spec.task, placement=placement.SerializeToString()),
    )
