"""Remembers when each node last came back or was drained. This module does no I/O."""

from __future__ import annotations

from manager.scheduler.nodes import is_engine_lost
from swarm.model import Node, NodeAvailability
from swarm.presence import meaning_of


def last_change(node: Node) -> int:
    """Return when a node object was last written, which is the latest that it can have returned."""
    return node.meta.updated_at or 0


class Returns:
    """The times at which nodes, or their engines, last went away or came back.

    A drained node counts as away.

    A node object is also written for other reasons, such as its first container on a network. A new
    leader starts from the last write, which prolongs a wait at most once.
    """

    def __init__(self) -> None:
        self._seen: dict[str, tuple[tuple[bool, ...], int]] = {}

    def observe(self, node: Node) -> int:
        """Record a version of a node, and return the time of its last such change."""
        is_drained = node.spec.availability is NodeAvailability.DRAIN
        state = meaning_of(node).runs_tasks, is_engine_lost(node), is_drained
        seen = self._seen.get(node.id)
        if seen is None or seen[0] != state:
            seen = self._seen[node.id] = state, last_change(node)
        return seen[1]

    def forget(self, node_id: str) -> None:
        """Forget a node that was removed."""
        self._seen.pop(node_id, None)
