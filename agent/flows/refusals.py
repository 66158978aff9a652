"""Remembers the latest refused connections for the doctor. This module does no I/O.

Unlike the ledger's flows, they keep their addresses, so that the policy can judge them again.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from agent.flows.cursor import Element
from swarm.reports.flows import FlowKey
from swarm.reports.traffic import RECENT_SECONDS
from swarm.settings.policy import Identity

MAX_CLIENTS: Final = 128
MAX_PER_CLIENT: Final = 16
"""Maximum number of refusals per client, so that a port scan cannot evict those of others."""


class Refused(NamedTuple):
    """A flow's last refused connection, with its client's identity and its Unix time."""

    key: FlowKey
    element: Element
    client: Identity
    time: float


class Refusals:
    """The last refused connection of each flow. At a limit, the oldest is dropped."""

    def __init__(self) -> None:
        self._by_client: dict[str, dict[FlowKey, Refused]] = {}

    def add(self, refused: Refused) -> None:
        key = refused.key
        own = self._by_client[key.client] = self._by_client.pop(key.client, {})
        own.pop(key, None)
        own[key] = refused
        if len(own) > MAX_PER_CLIENT:
            del own[next(iter(own))]
        if len(self._by_client) > MAX_CLIENTS:
            del self._by_client[next(iter(self._by_client))]

    def recent(self, now: float) -> Iterator[Refused]:
        for own in self._by_client.values():
            yield from (it for it in own.values() if now - it.time < RECENT_SECONDS)
