"""Passes changes of a network on to an unmanaged interface, which its container may rearrange.

The other end of the veth pair shows what the container was last given, so no record is needed, and
nothing that the container has changed is overwritten. All functions are called in the namespace of
that end. They find the interface by its index, because it may have been renamed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from agent.dataplane.drivers.container import missing_neighbours
from agent.dataplane.names import ROUTE_PROTOCOL
from agent.dataplane.plan.objects import ContainerInterface, ContainerRoutes, VethPort
from agent.linux.rtnetlink import (
    RT_TABLE_MAIN,
    Link,
    RouteEntry,
    RouteSocket,
    put_neighbour,
    put_route,
    set_link,
)
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.linux.netns import in_netns
from swarm.util.ip import IPNetwork


def observe(wanted: ContainerInterface, port: Link, router: RouteSocket) -> ContainerInterface:
    """Return the observed interface: its current MAC, and the routes that need no update."""
    with _inside(wanted.netns) as netlink:
        if netlink and (holder := _holder(wanted, port, netlink)):
            pending = _pending_routes(wanted, holder, netlink, router)
            return replace(wanted, mac=holder.mac, routes=wanted.routes - pending)
    return wanted


def update_routes(wanted: ContainerInterface, router: RouteSocket) -> None:
    """Add the routes to subnets that are new to the router, and replace outdated next hops."""
    port = router.link(wanted.ifname)
    with _inside(wanted.netns) as netlink:
        if port and netlink and (holder := _holder(wanted, port, netlink)):
            for target, via in _pending_routes(wanted, holder, netlink, router):
                onlink = via is not None and via.version == 4
                route = put_route(
                    target, protocol=ROUTE_PROTOCOL, index=holder.index, via=via, onlink=onlink
                )
                if via is not None and via in wanted.permanent_neighbours:
                    netlink.request(put_neighbour(holder.index, via, wanted.gateway_mac))
                netlink.request(route)


def update_mtu(wanted: VethPort, router: RouteSocket) -> None:
    """Give an interface the MTU that its port is about to get, unless it has one of its own."""
    port = router.link(wanted.ifname)
    with _inside(wanted.netns) as netlink:
        if port and netlink and (link := _peer(port, netlink)) and link.mtu == port.mtu:
            netlink.request(set_link(link.index, mtu=wanted.mtu))


@contextlib.contextmanager
def _inside(netns: str) -> Iterator[RouteSocket | None]:
    """Open a netlink socket in a container. It is None if the namespace's path is gone."""
    with contextlib.ExitStack() as stack:
        netlink = None
        with contextlib.suppress(NotFoundError, InvalidArgumentError), in_netns(netns):
            netlink = stack.enter_context(RouteSocket())
        yield netlink


def _peer(port: Link, netlink: RouteSocket) -> Link | None:
    return next((link for link in netlink.links({port.peer}) if link.peer == port.index), None)


def _holder(wanted: ContainerInterface, port: Link, netlink: RouteSocket) -> Link | None:
    """Return the link with the assigned address: the interface, or a bridge or macvlan on it."""
    own = _peer(port, netlink)
    if own is None:
        return None
    ip = min(wanted.addresses, key=lambda address: address.version).ip
    indexes = {index for index, address in netlink.addresses() if address.ip == ip}
    links = [own] if own.index in indexes else netlink.links(indexes)
    return next((link for link in links if link.up and link.sends_through(own)), None)


def _pending_routes(
    wanted: ContainerInterface, holder: Link, netlink: RouteSocket, router: RouteSocket
) -> ContainerRoutes:
    routes = [route for route in wanted.routes if route[0].version == 4 or holder.ipv6]
    existing: dict[IPNetwork, RouteEntry] = {}
    for version in {target.version for target, _ in routes}:
        for entry in netlink.routes(version):
            if entry.table == RT_TABLE_MAIN:
                existing.setdefault(entry.target, entry)
    unresolved = missing_neighbours(netlink, wanted, holder.index)
    pending = set()
    for target, via in routes:
        old = existing.get(target)
        if old is None:
            is_pending = via is None and not _has_gateway(router, target)
        else:
            is_ours = (old.protocol, old.ifindex) == (ROUTE_PROTOCOL, holder.index)
            is_pending = is_ours and (old.via != via or via in unresolved)
        if is_pending:
            pending.add((target, via))
    return frozenset(pending)


def _has_gateway(router: RouteSocket, subnet: IPNetwork) -> bool:
    """Return whether a router has an address in a subnet, which it gets after the routes."""
    return any(address.ip in subnet for _, address in router.addresses())
