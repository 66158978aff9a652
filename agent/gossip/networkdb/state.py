"""The state that NetworkDB's components share: clocks, networks, nodes and tables."""

from __future__ import annotations

import random
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import Final

from agent.gossip.config import Timing
from agent.gossip.networkdb.nodes import NodeRecords
from agent.gossip.networkdb.tables import TableKey, TableStore
from agent.gossip.networkdb.wire import NetworkEvent
from agent.gossip.rejects import GossipReject
from agent.gossip.swim.core import Swim
from agent.gossip.swim.queue import TransmitLimitedQueue
from agent.gossip.timers import Timers

MAX_LOCAL_QUEUE: Final = 1 << 14
MAX_RELAY_QUEUE: Final = 1 << 13
MAX_DEFERRED: Final = 4096
MAX_DEFERRED_BYTES: Final = 4 << 20


class LamportClock:
    """A logical clock that stays ahead of every time it has seen (Lamport's rules IR1 and IR2)."""

    def __init__(self) -> None:
        self.time = 0

    def increment(self) -> int:
        self.time += 1
        return self.time

    def witness(self, time: int) -> None:
        if time >= self.time:
            self.time = time + 1


@dataclass(slots=True)
class PublishedEntry:
    """An entry that this node publishes. The table may hold another node's version of it.

    Attributes:
        published: the time at which the entry was last published.
        contested: whether a conflicting version was seen, so that the entry is due to be
            republished.
    """

    value: bytes
    published: float
    contested: bool = False


@dataclass(slots=True, kw_only=True)
class ThisNodeNetwork:
    """The local gossip state of a network that this node has joined or recently left.

    It corresponds to ``thisNodeNetwork`` in libnetwork.

    Attributes:
        time: Lamport time of the last announced join or leave.
        changed: when this node joined or left.
        in_sync: whether the initial bulk syncs are complete. Other nodes' events are relayed only
            after that.
        awaited_syncs: the number of initial bulk syncs that are still pending.
        syncs: the number of bulk syncs answered since the join.
        entries: the entries that this node publishes.
        local_events: this node's queued events, which are sent before relayed ones.
        relayed_events: events of other nodes to be gossiped.
        repair_at: the earliest time at which entries that a peer lacks may be republished.
        repair_pause: the delay between such repairs. It doubles while entries keep getting lost.
    """

    time: int
    changed: float
    repair_pause: float
    leaving: bool = False
    in_sync: bool = False
    awaited_syncs: int = 0
    syncs: int = 0
    repair_at: float = 0.0
    entries: dict[TableKey, PublishedEntry] = field(default_factory=dict)
    local_events: TransmitLimitedQueue = field(
        default_factory=lambda: TransmitLimitedQueue(limit=MAX_LOCAL_QUEUE)
    )
    relayed_events: TransmitLimitedQueue = field(
        default_factory=lambda: TransmitLimitedQueue(limit=MAX_RELAY_QUEUE)
    )


@dataclass(slots=True)
class _DeferredEvent:
    node: str
    data: bytes
    sender: str | None
    expires: float


class DeferredEvents:
    """Events that arrived before their node was known or attached to the network.

    Datagrams can be reordered, and engines process theirs last in, first out. An event that is
    dropped for this reason may never be sent again.
    """

    def __init__(self) -> None:
        self.dropped = 0
        self._events: OrderedDict[int, _DeferredEvent] = OrderedDict()
        self._count = 0
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._events)

    def add(self, node: str, event: bytes, *, sender: str | None, expires: float) -> None:
        """Defer an event about ``node``. ``sender`` is set only if it arrived in a bulk sync."""
        self._count += 1
        self._events[self._count] = _DeferredEvent(node, event, sender, expires)
        self._bytes += len(event)
        while len(self._events) > MAX_DEFERRED or self._bytes > MAX_DEFERRED_BYTES:
            self._pop(next(iter(self._events)))
            self.dropped += 1

    def take(self, node: str) -> list[tuple[bytes, str | None]]:
        """Remove and return the events of a node, each with its sender."""
        numbers = [number for number, event in self._events.items() if event.node == node]
        return [self._pop(number) for number in numbers]

    def expire(self, now: float) -> None:
        expired = [number for number, event in self._events.items() if event.expires <= now]
        for number in expired:
            self._pop(number)

    def _pop(self, number: int) -> tuple[bytes, str | None]:
        event = self._events.pop(number)
        self._bytes -= len(event.data)
        return event.data, event.sender


class NetworkDBState:
    """The clocks, networks, nodes and tables that NetworkDB's components share."""

    def __init__(
        self,
        swim: Swim,
        *,
        timers: Timers,
        rng: random.Random,
        rejects: Counter[GossipReject],
    ) -> None:
        self.swim = swim
        self.name = swim.name
        self.timing: Timing = swim.timing
        self.timers = timers
        self.rng = rng
        self.rejects = rejects
        self.network_clock = LamportClock()
        self.table_clock = LamportClock()
        self.networks: dict[str, ThisNodeNetwork] = {}
        self.nodes = NodeRecords()
        self.tables = TableStore(self.name)

    def joined_networks(self) -> list[str]:
        """Return the networks this node is on."""
        return [name for name, network in self.networks.items() if not network.leaving]

    def own_event(self, network: str) -> NetworkEvent:
        """Return a join or leave event for this node's current membership of a network."""
        local = self.networks[network]
        return NetworkEvent(
            joining=not local.leaving, time=local.time, node=self.name, network=network
        )

    def joined(self, network: str) -> ThisNodeNetwork | None:
        """Return the local state of a network, or None if this node is not on it."""
        local = self.networks.get(network)
        return None if local is None or local.leaving else local
