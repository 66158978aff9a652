"""Fixtures: a gossip node, seen by a peer that talks to it."""

from __future__ import annotations

import pytest
from support.gossip.peer import NET, Peer, network_event, start_peer


@pytest.fixture
def peer() -> Peer:
    """Return the peer of a node that knows nobody."""
    return start_peer()


@pytest.fixture
def db(peer: Peer) -> Peer:
    """Return the peer of a node on one network with the nodes n1 and n2."""
    peer.node.db.join_network(NET)
    peer.add_members("n1", "n2")
    peer.send_events(network_event("n1"), network_event("n2"))
    peer.acks = True
    peer.node.take_changes()
    return peer
