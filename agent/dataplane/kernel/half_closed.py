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
from agent.nft.table import Table
from agent.places import HOST, ContainerNetns, Place
from swarm.linux.nftables import Nftables


def timeouts_table(place: Place) -> Table | None:
    """Return the timeouts table of the host or a router. Containers have none.

    The table turns connection tracking on, so a router only gets it with services or policies.
    """
    if isinstance(place, ContainerNetns):
        return None
    if place is HOST:
        return timeouts.host_table(udp_policy=features.has_timeout_policies())
    return timeouts.router_table()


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
            if "elem" not in element:  # nft omits this wrapper if the element has no time left.
                continue
            source, source_port, target, port = element["elem"]["val"]["concat"]
            connections.add((ip_address(source), source_port, ip_address(target), port))
    return connections
