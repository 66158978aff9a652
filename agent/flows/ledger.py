"""Stores a bounded number of flows for one node."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarm.reports.flows import FlowFacts, FlowKey

MAX_FLOWS: Final = 10_000
MAX_FLOWS_PER_CLIENT: Final = 2_000
"""Maximum number of flows per client, so that a port scan cannot evict all others."""


class Loss(NamedTuple):
    """A count of unrecorded connections, with the latest one's Unix time in nanoseconds."""

    connections: int = 0
    last: int = 0


class Ledger:
    """Counts connections by flow.

    At a limit, the least recently active flow is evicted and counted as lost.

    Attributes:
        losses: the unrecorded connections, by network id.
    """

    def __init__(self) -> None:
        self.losses: dict[str, Loss] = {}
        self._flows: OrderedDict[FlowKey, FlowFacts] = OrderedDict()
        self._by_client: dict[tuple[str, str], OrderedDict[FlowKey, None]] = {}

    def __len__(self) -> int:
        return len(self._flows)

    def __iter__(self) -> Iterator[FlowFacts]:
        """Yield the flows in the order of their last update."""
        return iter(self._flows.values())

    def add(self, flow: FlowFacts) -> None:
        key = flow.key
        if old := self._flows.pop(key, None):
            flow = flow.plus(old)
        self._flows[key] = flow
        own = self._by_client.setdefault((key.client_kind, key.client), OrderedDict())
        own[key] = None
        own.move_to_end(key)
        if len(own) > MAX_FLOWS_PER_CLIENT:
            self._evict(next(iter(own)))
        elif len(self._flows) > MAX_FLOWS:
            self._evict(next(iter(self._flows)))

    def lose(self, network_id: str, connections: int, last: int) -> None:
        old = self.losses.get(network_id, Loss())
        self.losses[network_id] = Loss(old.connections + connections, max(old.last, last))

    def _evict(self, key: FlowKey) -> None:
        flow = self._flows.pop(key)
        client = (key.client_kind, key.client)
        del self._by_client[client][key]
        if not self._by_client[client]:
            del self._by_client[client]
        self.lose(key.network_id, flow.connections, flow.last_seen)
