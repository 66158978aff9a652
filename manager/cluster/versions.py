"""Decides whether the version that a client has read is still good for an update.

Nodes and the cluster change more often than on Docker Swarm: a node reports each new subnet of its
engine, and the cluster stores the homes of sticky replicas. Docker's client does not retry, so such
changes must not fail its update. :mod:`manager.cluster.edits` has the rule for services.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from manager.cluster.errors import SequenceError
from manager.store import StoreObject
from swarm.model import Cluster, Meta, Node


@dataclass(frozen=True, slots=True)
class SeenVersion:
    """A version that a client has read. ``item`` is the object as it was then, if that is known."""

    index: int
    item: StoreObject | None = None

    def is_current(self, item: StoreObject) -> bool:
        """Return whether the client has missed no change of ``item`` that matters to an update."""
        if item.meta.version.index == self.index:
            return True
        return self.item is not None and _what_matters(self.item) == _what_matters(item)

    def check(self, item: StoreObject) -> None:
        """Raise SequenceError if the client has missed such a change."""
        if not self.is_current(item):
            raise SequenceError


def _what_matters(item: StoreObject) -> object:
    if isinstance(item, Node):
        return item.spec, item.role, item.status.state
    if isinstance(item, Cluster):
        return replace(item, meta=Meta(), slot_homes=(), client_certificates=())
    return item
