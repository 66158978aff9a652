"""Reads and writes pins: the constraints by which a deployment keeps a service on one node.

A pin is permanent, unless the label ``overswarm.first-node`` names its node.
"""

from __future__ import annotations

from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.settings.compose import FIRST_NODE, PINNED_NODE
from swarmctl.deploy.specs import labels_of

_PIN: Final = "node.id=="

_UNLABELLED_FIRST_PIN: Final = "node.id == "
"""Compatibility with 0.7 and earlier: they recognise a temporary pin by this spelling alone.

It therefore needs no label when it is read. It is also still written, or their ``swarm deploy``
would make the pin permanent.
"""


def pin(spec: ServiceSpec, node_id: str, *, is_temporary: bool) -> None:
    """Keep a service on a node."""
    prefix = _UNLABELLED_FIRST_PIN if is_temporary else _PIN
    spec.task.placement.constraints.append(prefix + node_id)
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
        constraints[:] = [text for text in constraints if text.replace(" ", "") != _PIN + node_id]
