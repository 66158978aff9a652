"""Keeps this node's gossip entries equal to those that follow from its state.

Nothing publishes or withdraws a single entry. After a change, the caller passes all entries that a
network or an endpoint should have, and the difference goes to gossip. So the result does not depend
on the order of the changes, or on when gossip starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

from agent.gossip import Gossip
from agent.gossip.records import PEER_TABLE

Entries: TypeAlias = Mapping[tuple[str, str], bytes]
"""The values of one network's gossip entries, by table and key."""


class Announcements:
    """The networks that this node has joined in gossip, and its entries on them."""

    def __init__(self) -> None:
        self._gossip: Gossip | None = None
        self._wanted: dict[str, dict[tuple[str, str], bytes]] = {}

    def set_gossip(self, gossip: Gossip | None) -> None:
        """Switch to a new gossip instance, which has no entries yet. None means stopped."""
        self._gossip = gossip
        for network_id, entries in self._wanted.items():
            self._apply(network_id, None, entries)

    def set_entries(self, network_id: str, entries: Entries) -> None:
        """Join a network if necessary, and make ``entries`` this node's only ones on it."""
        self._apply(network_id, self._wanted.get(network_id), entries)
        self._wanted[network_id] = dict(entries)

    def replace_entries(self, network_id: str, before: Entries, after: Entries) -> None:
        """Replace some of the entries on a network that this node has joined."""
        self._apply(network_id, before, after)
        wanted = self._wanted[network_id]
        for entry in before:
            del wanted[entry]
        wanted.update(after)

    def leave(self, network_id: str) -> None:
        """Withdraw all entries on a network, and leave it."""
        published = self._wanted.pop(network_id, None)
        if published is not None and self._gossip is not None:
            self._apply(network_id, published, {})
            self._gossip.leave_network(network_id)

    def _apply(self, network_id: str, published: Entries | None, wanted: Entries) -> None:
        if self._gossip is None:
            return
        if published is None:
            self._gossip.join_network(network_id)
            published = {}
        # A name is useless without its location, so locations come first and go last.
        for table, key in sorted(published.keys() - wanted.keys(), key=_rank, reverse=True):
            self._gossip.delete(table, network_id, key)
        changed = [entry for entry, value in wanted.items() if published.get(entry) != value]
        for table, key in sorted(changed, key=_rank):
            self._gossip.put(table, network_id, key, wanted[table, key])


def _rank(entry: tuple[str, str]) -> tuple[bool, str, str]:
    table, key = entry
    return table != PEER_TABLE, table, key
