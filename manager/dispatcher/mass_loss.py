"""Detects that the managers have lost most nodes at once. This module does no I/O.

Such nodes are probably still serving, and it is the managers that are cut off. Moving all their
tasks would overload the few remaining nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from swarm.model import Node, NodeAvailability, NodeRole
from swarm.presence import Presence, presence_of

MIN_LOST: Final = 2
"""Smallest number of nodes whose loss can count as a mass loss."""


def is_mass_loss(nodes: Iterable[Node], silent: Collection[str]) -> bool:
    """Return whether most nodes, or all workers, are silent.

    Nodes that were given up earlier or have never connected do not count. Nor do silent nodes that
    are drained, because they were probably powered off. A drained node that still answers counts:
    it shows that the managers are reachable.
    """
    lost = []
    remaining = []
    for node in nodes:
        if presence_of(node) is Presence.CUT_OFF:
            lost.append(node)
        elif presence_of(node) is Presence.DOWN or node.description is None:
            continue
        elif node.id in silent:
            lost.append(node)
        else:
            remaining.append(node)
    lost = [node for node in lost if not is_drained(node)]
    if len(lost) >= MIN_LOST and len(lost) > len(remaining):
        return True
    lost_workers = sum(node.role is NodeRole.WORKER for node in lost)
    return lost_workers >= MIN_LOST and all(node.role is NodeRole.MANAGER for node in remaining)


def is_drained(node: Node | None) -> bool:
    """Return whether a node exists and is drained."""
    return node is not None and node.spec.availability is NodeAvailability.DRAIN
