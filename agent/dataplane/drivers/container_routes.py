"""The routes that a network's options add to a container: read and changed in the container's network namespace."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from agent.dataplane.names import OPTIONS_PROTOCOL
from agent.dataplane.plan.objects import ContainerRoutes
from agent.linux.rtnetlink import RouteSocket, delete_route, put_route
from swarm.errors import InvalidArgumentError, NotFoundError
from swarm.ip import IPAddress, IPNetwork
from swarm.linux.netns import in_netns

METRIC: Final = 10_000
"""The container's own routes take precedence. The interface's index is added, so that routes of several networks to one
target exist side by side, and the network that was connected first is used."""


def observe(wanted: ContainerRoutes) -> ContainerRoutes:
    """Return the routes as they are. If the namespace cannot be entered, they are assumed to be right."""
    try:
        with in_netns(wanted.netns), RouteSocket() as netlink:
            link = netlink.link(wanted.name)
            return replace(wanted, routes=_routes(netlink, link.index) if link else frozenset())
    except (NotFoundError, InvalidArgumentError):
        return wanted


def configure(wanted: ContainerRoutes) -> None:
    """Add the missing routes, and remove the outdated ones."""
    with in_netns(wanted.netns), RouteSocket() as netlink:
        index = netlink.index(wanted.name)
        present = _routes(netlink, index)
        outdated = (
            delete_route(target, protocol=OPTIONS_PROTOCOL, index=index, via=via)
            for target, via in present - wanted.routes
        )
        missing = (
            put_route(
                target,
                protocol=OPTIONS_PROTOCOL,
                index=index,
                via=via,
                onlink=via is not None and via.version == 4,
                metric=METRIC + index,
            )
            for target, via in wanted.routes - present
        )
        netlink.request(*outdated, *missing)


def _routes(netlink: RouteSocket, index: int) -> frozenset[tuple[IPNetwork, IPAddress | None]]:
    return frozenset(
        (route.target, route.via)
        for version in (4, 6)
        for route in netlink.routes(version)
        if (route.ifindex, route.protocol) == (index, OPTIONS_PROTOCOL)
    )
