"""Corrects the conntrack entries of half-closed TCP connections.

Conntrack takes any second FIN for the end of a connection, even a retransmission of the first, and
forgets the connection two minutes later. Such retransmissions are common, because receivers delay
their acknowledgements. The rules in :mod:`agent.dataplane.plan.timeouts` record which connections
only one side has closed.
"""

from __future__ import annotations

from ipaddress import ip_address

from agent.dataplane.kernel import features
from agent.dataplane.plan import timeouts
from agent.linux import conntrack
from agent.nft.keeper import TableKeeper
from agent.nft.table import Elements, Table
from agent.places import HOST, ContainerNetns, Place
from swarm.linux.nftables import Nftables


class TrackingTableKeeper(TableKeeper):
    """A table keeper that adds the timeouts table to the host and routers with other tables.

    A router without services or policies does not track connections, and the table would make it.
    """

    def put(
        self, place: Place, table: Table, elements: Elements, replaced: Elements | None = None
    ) -> None:
        super().put(place, table, elements, replaced)
        if isinstance(place, ContainerNetns) or self.has_timeouts_table(place):
            return
        if place is HOST:
            super().put(place, timeouts.host_table(udp_policy=features.has_timeout_policies()), {})
        else:
            super().put(place, timeouts.router_table(), {})

    def remove(self, place: Place, name: str) -> None:
        super().remove(place, name)
        if self._places.get(place, {}).keys() == {timeouts.NAME}:
            super().remove(place, timeouts.NAME)

    def has_timeouts_table(self, place: Place) -> bool:
        return timeouts.NAME in self._places.get(place, ())


def correct(nft: Nftables) -> None:
    """Restore the state of this namespace's half-closed connections that seem to have ended."""
    recorded = _recorded(nft)
    if not recorded:
        return
    mistaken = conntrack.after_second_fin(recorded)
    if mistaken:
        mistaken &= _recorded(nft)  # The others have really ended in the meantime.
        conntrack.set_half_closed(mistaken, timeouts.HALF_CLOSE_TIMEOUT)


def _recorded(nft: Nftables) -> set[conntrack.TcpTuple]:
    connections = set()
    for item in nft.list_table(*timeouts.NAME.split()) or ():
        for element in item.get("set", {}).get("elem", ()):
            source, source_port, target, port = element["elem"]["val"]["concat"]
            connections.add((ip_address(source), source_port, ip_address(target), port))
    return connections
