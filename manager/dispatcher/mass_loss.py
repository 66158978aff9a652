"""Slows down the replacement of tasks when the managers lose most nodes at once.

Such nodes are probably still serving, and it is the managers that are cut off. Moving all their
tasks would overload the few remaining nodes. This module does no I/O. Times are monotonic
nanoseconds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from manager.cluster.nodes import is_presumed_alive
from manager.dispatcher.sessions import SECOND
from manager.store import View
from swarm.model import Node, NodeAvailability, NodeRole, NodeState

MIN_LOST: Final = 2
"""Smallest number of nodes whose loss can count as a mass loss."""

HOLD: Final = 120 * SECOND
"""Delay before a node's tasks are replaced after a mass loss, in nanoseconds."""

RELEASE_INTERVAL: Final = 10 * SECOND
"""Minimum interval between releasing two nodes' tasks for replacement, in nanoseconds."""


def is_mass_loss(nodes: Iterable[Node], silent: Collection[str]) -> bool:
    """Return whether most nodes, or all workers, are silent.

    Nodes that were given up earlier or have never connected do not count. Nor do silent nodes that
    are drained, because they were probably powered off. A drained node that still answers counts:
    it shows that the managers are reachable.
    """
    lost = []
    remaining = []
    for node in nodes:
        if is_presumed_alive(node):
            lost.append(node)
        elif node.status.state is NodeState.DOWN or node.description is None:
            continue
        elif node.id in silent:
            lost.append(node)
        else:
            remaining.append(node)
    lost = [node for node in lost if not _is_drained(node)]
    if len(lost) >= MIN_LOST and len(lost) > len(remaining):
        return True
    lost_workers = sum(node.role is NodeRole.WORKER for node in lost)
    return lost_workers >= MIN_LOST and all(node.role is NodeRole.MANAGER for node in remaining)


def _is_drained(node: Node | None) -> bool:
    return node is not None and node.spec.availability is NodeAvailability.DRAIN


class HeldNodes:
    """The queue of nodes that are down, but whose tasks are not being replaced yet."""

    def __init__(self) -> None:
        self._deadlines: dict[str, int] = {}
        self._next_release = 0

    def add(self, node_id: str, now: int) -> None:
        """Delay the replacement of a node's tasks by at least :data:`HOLD`."""
        self._deadlines.setdefault(node_id, now + HOLD)

    def discard(self, node_id: str) -> None:
        """Forget a node that has returned, was removed or was given up."""
        self._deadlines.pop(node_id, None)

    def due(self, view: View, now: int) -> list[str]:
        """Return the nodes to give up now. They stay queued until they are discarded.

        Drained nodes have no tasks left to protect, so they neither wait nor delay the others.
        """
        drained = [node_id for node_id in self._deadlines if _is_drained(view.nodes.get(node_id))]
        if drained:
            return drained
        node_id = next(iter(self._deadlines), None)
        if node_id is None or now < max(self._deadlines[node_id], self._next_release):
            return []
        self._next_release = now + RELEASE_INTERVAL
        return [node_id]
