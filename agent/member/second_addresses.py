"""Learns the second address of peers that have both a private and a public one.

Behind 1:1 NAT, a packet's source depends on its destination. If one node advertises its public
address and another its private one, each sees the other's packets come from the *second address*,
the one that is not advertised. Only peers that are unreachable, or that have such an address, are
examined, so other clusters send nothing.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import Final

import structlog

from agent.dataplane import Dataplane
from agent.gossip import Gossip
from agent.gossip.swim.sources import Source
from agent.networks.network import LocalNetwork
from agent.watched import next_poll
from swarm.errors import SwarmError
from swarm.util.ip import IPAddress

SEARCH_SECONDS: Final = 5.0
"""Interval at which the source of an unreachable peer's packets is examined, in seconds."""
CONFIRM_ROUNDS: Final = 12
"""Number of such intervals after which an accepted address has to be proven again."""
MAX_FAILURES: Final = 3
"""Number of failed proofs in a row after which an address is no longer accepted."""

log = structlog.get_logger(component="member")


class SecondAddresses:
    """Tells the data plane which second addresses are proven. ``own`` is this node's VTEP."""

    def __init__(
        self,
        gossip: Gossip,
        networks: Mapping[str, LocalNetwork],
        dataplane: Dataplane,
        own: IPAddress,
    ) -> None:
        self._gossip = gossip
        self._networks = networks
        self._dataplane = dataplane
        self._own = own
        self._found: asyncio.Queue[tuple[IPAddress, Source]] = asyncio.Queue()
        self._failures: Counter[IPAddress] = Counter()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._search())
            while True:
                vtep, source = await self._found.get()
                try:
                    await self.apply(vtep, source)
                except SwarmError as error:  # A later round tries again.
                    log.warning("sender.unchanged", peer=str(vtep), reason=str(error))

    async def _search(self) -> None:
        def found(vtep: IPAddress, source: Source) -> None:
            self._found.put_nowait((vtep, source))

        unreachable = self._dataplane.liveness.unreachable
        for number in itertools.count():
            await next_poll(SEARCH_SECONDS)
            vteps = {*unreachable(encrypted=False), *unreachable(encrypted=True)}
            if number % CONFIRM_ROUNDS == 0:
                vteps.update(self._dataplane.second_addresses)
            if vteps:
                for vtep, name in _members(self._networks.values(), vteps):
                    self._gossip.find_source(name, vtep, self._own, partial(found, vtep))

    async def apply(self, vtep: IPAddress, source: Source) -> None:
        """Accept, keep or withdraw a peer's second address, given the result of one examination."""
        accepted = self._dataplane.second_addresses.get(vtep)
        if source.address == accepted and not source.is_proven:
            self._failures[vtep] += 1
            if self._failures[vtep] < MAX_FAILURES:
                return
        del self._failures[vtep]
        wanted = source.address if source.is_proven and source.address != vtep else None
        if wanted != accepted:
            await self._dataplane.set_second_address(vtep, wanted)
            log.info(
                "sender.changed",
                peer=str(vtep),
                second_address=str(wanted or ""),
                previous=str(accepted or ""),
            )


def _members(
    networks: Iterable[LocalNetwork], vteps: Collection[IPAddress]
) -> set[tuple[IPAddress, str]]:
    """Pair some tunnel addresses with the gossip names of their nodes."""
    members = set()
    for network in networks:
        for key, endpoint in network.remote.by_key.items():
            if endpoint.vtep in vteps:
                members.add((endpoint.vtep, network.owner(key)))
    return members
