"""Reads the host's own routes, which automatic subnets and outbound addresses avoid.

All functions read the calling thread's network namespace.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from agent.dataplane.names import DEVICE_GROUP, IPSEC_DEVICE
from agent.linux.rtnetlink import LOOPBACK, RTN_UNICAST, Link, RouteEntry, RouteSocket
from swarm.contract import MESH_DEVICE
from swarm.settings.routes import HostRoute, encode_routes
from swarm.util.ip import IPNetwork

MIN_PREFIX: Final = 8
"""Shortest prefix length of a route that counts as a route to a subnet.

Wider routes act as default routes, such as the two /1 routes of a VPN client.
"""


def is_ours(link: Link) -> bool:
    """Return whether the agent created one of the host's interfaces."""
    return link.group == DEVICE_GROUP or link.name in {MESH_DEVICE, IPSEC_DEVICE}


def host_routes() -> tuple[HostRoute, ...]:
    """Return the routes of all tables, except for ours, default routes and link-local ones."""
    routes, links = _foreign_routes()
    return tuple(
        HostRoute(route.target, getattr(links.get(route.ifindex), "name", ""), route.direct)
        for route in routes
        if route.target.prefixlen >= MIN_PREFIX
    )


def routes_label(local: Iterable[IPNetwork] = ()) -> str:
    """Return the host's routes, encoded for the managers (see :mod:`swarm.settings.routes`).

    ``local`` are subnets of the engines' networks, to which the host may have no route.
    """
    return encode_routes(host_routes(), local)


def describe_routes() -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the encoded targets of :func:`host_routes`, and the gateways of all routes."""
    routes, _ = _foreign_routes()
    specific = (route for route in routes if route.target.prefixlen >= MIN_PREFIX)
    targets = {f"{'' if route.direct else '~'}{route.target}" for route in specific}
    gateways = {str(route.via) for route in routes if route.via}
    return tuple(sorted(targets)), tuple(sorted(gateways))


def uplink() -> Link | None:
    """Return the interface of the widest route (usually the default route), or None."""
    routes, links = _foreign_routes()
    routes = [route for route in routes if route.ifindex in links and route.ifindex != LOOPBACK]
    widest = min(routes, key=lambda route: (route.target.prefixlen, route.direct), default=None)
    return None if widest is None else links[widest.ifindex]


def _foreign_routes() -> tuple[list[RouteEntry], dict[int, Link]]:
    """Return the routes of other programs, and their links by index."""
    with RouteSocket() as netlink:
        routes = [
            route
            for route in (*netlink.routes(4, RTN_UNICAST), *netlink.routes(6, RTN_UNICAST))
            if not (
                route.target.is_link_local or route.target.is_multicast or route.target.is_loopback
            )
        ]
        links = {link.index: link for link in netlink.links({route.ifindex for route in routes})}
    # A link that is missing has just been removed, with its routes.
    foreign = {0, *(index for index, link in links.items() if not is_ours(link))}
    return [route for route in routes if route.ifindex in foreign], links
