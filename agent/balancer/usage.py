"""Finds out which backends may have conntrack entries in a router, without listing any entries.

Listing takes time for every connection and hash bucket of the host, and a node never sends a
connection to most of the backends that it knows. So a load-balancing table adds the backend of each
new connection to an nftables set, in which it can be looked up.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import ip_address
from typing import Final

from agent.balancer.backends import BackendTable, Target, address_of
from agent.balancer.rules import USED_SETS
from agent.dataplane import Dataplane
from agent.nft import Table
from agent.nft.writer import LogKeys, TableWriter
from agent.places import RouterOrHost
from swarm.util.ip import IPAddress

MAX_ADDRESSES: Final = 32768
"""Number of backend addresses above which all count as used. The sets hold twice as many."""


class Usage:
    """Reads and prunes one table's sets of used backends. In doubt, a backend counts as used.

    Args:
        dataplane: runs the changes.
        place: the namespace of the table.
        table: its layout, or None if it has no such sets.
    """

    def __init__(self, dataplane: Dataplane, place: RouterOrHost, table: Table | None) -> None:
        self._dataplane = dataplane
        self._place = place
        self._table = table
        self._listed: set[IPAddress] = set()  # The addresses seen in the kernel's sets.
        self._repairs = 0

    async def select(
        self, targets: Collection[Target], backends: BackendTable, absent: Iterable[Target]
    ) -> set[Target]:
        """Return the ``targets`` that may have conntrack entries.

        ``absent`` are the targets that have left ``backends`` but keep their connections.
        """
        table = self._table
        if table is None or not targets or len(backends.addresses) > MAX_ADDRESSES:
            return set(targets)
        addresses = set(map(address_of, targets))
        keys = _keys(addresses)
        listed = await self._dataplane.tables(TableWriter.find_in_logs, self._place, table, keys)
        repairs = self._dataplane.table_repairs["balancer"]
        if listed is None or repairs != self._repairs:
            self._repairs = repairs
            backends.lose_history(absent)
        self._listed.update(map(ip_address, listed or ()))
        used = (addresses & self._listed) | (addresses & backends.untracked)
        return {target for target in targets if address_of(target) in used}

    async def release(self, addresses: set[IPAddress], backends: BackendTable) -> None:
        """Count addresses as unused again. They must have neither rules nor conntrack entries."""
        backends.untracked -= addresses
        keys = _keys(addresses & self._listed)
        self._listed -= addresses
        if keys and self._table is not None:
            await self._dataplane.tables(TableWriter.prune_logs, self._place, self._table, keys)


def _keys(addresses: Iterable[IPAddress]) -> LogKeys:
    keys: dict[str, list[str]] = {}
    for address in addresses:
        keys.setdefault(USED_SETS[address.version], []).append(str(address))
    return keys
