"""Gossip of table events, directly between the nodes of a network.

A local change is sent to some peers at once. Every ``table_interval``, waiting events go to a few
random peers of the network, this node's own ones first. A datagram costs far more than an event in
it, so the networks share their peers and datagrams as far as possible.
"""

from __future__ import annotations

import heapq
import math
import random
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, TypeVar

from agent.gossip.networkdb.nodes import NodeRecord
from agent.gossip.networkdb.state import NetworkDBState, ThisNodeNetwork
from agent.gossip.networkdb.tables import TableKey
from agent.gossip.networkdb.wire import COMPOUND_HEADER, COMPOUND_PART, compound
from agent.gossip.timers import Timer

GOSSIP_PEERS: Final = 3
# Number of peers that receive a local event over TCP if it is too large for a datagram.
OVERSIZE_PEERS: Final = 16
MAX_PACKETS: Final = 4  # Maximum number of datagrams per peer and network in one gossip round.
MAX_ROUND_EVENTS: Final = 1024

_T = TypeVar("_T")


class TableBroadcaster:
    """Queues table events and gossips them to random peers on their network."""

    def __init__(self, state: NetworkDBState) -> None:
        self._state = state
        self._room = state.swim.packet_room - COMPOUND_HEADER - 1  # 1 byte for the message type
        self._flush_timer: Timer | None = None
        self._flushed = -math.inf

    def start(self) -> None:
        state = self._state
        interval = state.timing.table_interval
        state.timers.every(
            interval, self._tick, first=state.rng.random() * interval, needed=self._has_events
        )

    def _has_events(self) -> bool:
        """Return whether any network has both queued events and an active peer."""
        for name, network in self._state.networks.items():
            has_queued = network.local_events or network.relayed_events
            if has_queued and self._state.nodes.has_active(name):
                return True
        return False

    def send(self, network: str, key: TableKey, events: list[bytes]) -> None:
        """Gossip a change of this node's own entry."""
        state = self._state
        # A delete and the create after it stay together if they fit.
        message = events[0] if len(events) == 1 else compound(events)
        if len(message) + COMPOUND_PART > self._room:
            message = events[-1]
        if len(message) + COMPOUND_PART > self._room:
            for node in sample(state.rng, state.nodes.active_on(network), OVERSIZE_PEERS):
                state.swim.send_user_stream(node.name, compound([message]), lambda _: None)
            return
        state.networks[network].local_events.put(str(key), message)
        if self._flush_timer is None:
            due = max(self._flushed + state.timing.flush_interval, state.timers.now)
            self._flush_timer = state.timers.at(due, self._flush)

    def relay(self, network: ThisNodeNetwork, key: TableKey, event: bytes) -> None:
        """Queue another node's event for gossip. Oversized events are left to bulk syncs."""
        if len(event) + COMPOUND_PART <= self._room:
            network.relayed_events.put(str(key), event)

    def _flush(self) -> None:
        self._flush_timer = None
        self._flushed = self._state.timers.now
        self._gossip(self._state.timing.flush_nodes, relay=False)

    def _tick(self) -> None:
        self._gossip(GOSSIP_PEERS, relay=True)

    def _gossip(self, peers: int, *, relay: bool) -> None:
        """Send the waiting events of each network to ``peers`` random nodes on it."""
        state = self._state
        waiting = [
            (network, state.nodes.active_on(name))
            for name, network in state.networks.items()
            if network.local_events or (relay and network.relayed_events)
        ]
        # Every network takes its first nodes in one random order. Each choice is still uniform.
        ranks: defaultdict[NodeRecord, float] = defaultdict(state.rng.random)
        events_for: defaultdict[str, list[bytes]] = defaultdict(list)
        for network, nodes in waiting:
            if len(waiting) == 1:
                chosen = sample(state.rng, nodes, peers)
            else:
                chosen = heapq.nsmallest(peers, nodes, key=ranks.__getitem__)
            events = self._take(network, len(nodes), len(chosen), relay=relay) if chosen else []
            for node in chosen:
                events_for[node.name] += events
        recipients: defaultdict[tuple[bytes, ...], list[str]] = defaultdict(list)
        for name, events in events_for.items():
            recipients[tuple(events)].append(name)
        for batch, names in recipients.items():
            for message in map(compound, split_events(batch, self._room)):
                for name in names:
                    state.swim.send_user_message(name, message)

    def _take(
        self, network: ThisNodeNetwork, nodes: int, sent_to: int, *, relay: bool
    ) -> list[bytes]:
        """Return the next events of a network with ``nodes`` peers, and count them as sent."""
        room = MAX_PACKETS * self._room
        events: list[bytes] = []
        queues = [network.local_events]
        if relay:
            queues.append(network.relayed_events)
        for queue in queues:
            taken = queue.take(
                room=room,
                overhead=COMPOUND_PART,
                limit=transmissions(nodes + 1),
                count=MAX_ROUND_EVENTS,
                charge=sent_to,
            )
            room -= sum(len(event) + COMPOUND_PART for event in taken)
            events += taken
        return events


def transmissions(nodes: int) -> int:
    """Return how many times to transmit each table event on a network with ``nodes`` nodes.

    A node to which ``n`` others send an event ``c`` times each at random misses it with probability
    exp(-c). With c = ln(n) + 7 transmissions that arrive, one event in a thousand misses some node;
    the divisor allows for the loss of a fifth of all datagrams. Engines send about twice as many,
    but only one datagram per round, which limits a thousand nodes to four events per second.
    """
    return math.ceil((math.log(nodes) + 7.0) / 0.8)


def split_events(events: Sequence[bytes], room: int) -> list[list[bytes]]:
    """Split events into consecutive groups that each fit into a datagram of ``room`` bytes."""
    groups: list[list[bytes]] = []
    left = 0
    for event in events:
        size = len(event) + COMPOUND_PART
        if size > left:
            groups.append([])
            left = room
        groups[-1].append(event)
        left -= size
    return groups


def sample(rng: random.Random, items: Sequence[_T], count: int) -> list[_T]:
    """Return up to ``count`` random items."""
    return rng.sample(items, min(count, len(items)))
