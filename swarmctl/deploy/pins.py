"""Reads and writes pins: the constraints by which a deployment keeps a service on one node.

A pin is permanent, unless the label ``overswarm.first-node`` names its node.
"""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.settings.compose import FIRST_NODE, PINNED_NODE
from swarmctl.deploy.specs import labels_of

_PIN: Final = "node.id=="


def pin(spec: ServiceSpec, node_id: str, *, is_temporary: bool) -> None:
    """Keep a service on a node."""
    spec.task.placement.constraints.append(_PIN + node_id)
    labels_of(spec)[PINNED_NODE] = node_id
    if is_temporary:
        labels_of(spec)[FIRST_NODE] = node_id


def pinned_node(spec: ServiceSpec) -> str:
    """Return the ID of the node to which a service is pinned permanently, if any."""
    temporary = _PIN + labels_of(spec).get(FIRST_NODE, "")
    for constraint in spec.task.placement.constraints:
        if constraint.startswith(_PIN) and constraint != temporary:
            return constraint.removeprefix(_PIN)
    return ""


def move_pin(spec: ServiceSpec, node_id: str) -> None:
    """Pin a service to a node permanently, in place of any other."""
    constraints = spec.task.placement.constraints
    if old := pinned_node(spec):
        constraints[list(constraints).index(_PIN + old)] = _PIN + node_id
        if labels_of(spec).get(PINNED_NODE):
            labels_of(spec)[PINNED_NODE] = node_id
    else:
        pin(spec, node_id, is_temporary=False)


def remove_first_pin(spec: ServiceSpec) -> None:
    """Remove the temporary pin that a service's label names, if it has one."""
    if node_id := labels_of(spec).pop(FIRST_NODE, ""):
        labels_of(spec)[PINNED_NODE] = ""
        constraints = spec.task.placement.constraints
        # Stored data: before 0.14, a temporary pin had spaces around its operator.
        constraints[:] = [text for text in constraints if text.replace(" ", "") != _PIN + node_id]
