"""Carries over the routes that containers have added to their overlay interfaces.

A migration replaces these interfaces, and the kernel deletes their addresses and routes. Static
routes are added again. Addresses are not, because another container may have taken one over
meanwhile; neither are the routes of a routing daemon, which it adds again itself.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from swarm.errors import HostError, SwarmError
from swarm.linux.netns import in_netns
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.dockerd import Dockerd
from swarmctl.migrate.inventory import Container, read_containers

if TYPE_CHECKING:
    from pyroute2 import IPRoute

_STATIC: Final = frozenset({3, 4})  # RTPROT_BOOT, which "ip route" uses, and RTPROT_STATIC
_ONLINK: Final = 4  # RTNH_F_ONLINK
_ANYWHERE: Final = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}


@dataclass(frozen=True, slots=True, kw_only=True)
class StaticRoute:
    """A route through another container. ``flags`` are those of its next hop."""

    target: str
    via: str
    table: int
    metric: int = 0
    flags: int = 0

    def __str__(self) -> str:
        return f"its route to {self.target} via {self.via}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Additions:
    """What a container has added to its interface on one overlay network.

    Attributes:
        own_address: an assigned address, by which the new interface is recognised.
    """

    container_id: str
    container: str
    started_at: str
    own_address: str
    addresses: tuple[str, ...] = ()
    routes: tuple[StaticRoute, ...] = ()


def read(docker: Docker, containers: Iterable[Container]) -> tuple[Additions, ...]:
    """Return the containers' additions. Raises HostError if dockerd is not visible."""
    gateways = {}
    for network in docker.call("GET", "/networks"):
        if network["Driver"] == "overlay":
            configs = network["IPAM"]["Config"] or ()
            gateways[network["Name"]] = {config.get("Gateway") for config in configs}
    members = [container for container in containers if gateways.keys() & container.networks.keys()]
    root = Dockerd(docker).root if members else Path()
    found: list[Additions] = []
    for container in members:
        with contextlib.suppress(SwarmError), _netlink(root, container) as netlink:  # It may exit.
            for name in sorted(gateways.keys() & container.networks.keys()):
                found += _read(netlink, container, container.networks[name].split(), gateways[name])
    return tuple(found)


def announce(additions: Collection[Additions]) -> Iterator[str]:
    """Yield messages that describe what will become of the additions."""
    if names := sorted({added.container for added in additions if added.routes}):
        yield f"The static routes that these containers have added are kept: {', '.join(names)}."
    for added in additions:
        if added.addresses:
            yield (
                f"{added.container} loses the addresses that it has added:"
                f" {', '.join(added.addresses)}. Restart it afterwards, unless it adds them again"
                " itself, as keepalived does."
            )


def unconnected(docker: Docker, additions: Collection[Additions]) -> str:
    """Describe the containers that are still waiting for an interface, or return "" if none."""
    names = {
        added.container
        for added, container in _survivors(docker, additions)
        if added.own_address not in " ".join(container.networks.values()).split()
    }
    return f"{', '.join(sorted(names))} to be connected" if names else ""


def restore(docker: Docker, additions: Collection[Additions], warn: Callable[[str], None]) -> None:
    """Add the static routes again, and warn of what is still missing. This is idempotent."""
    root = Dockerd(docker).root
    for added, container in _survivors(docker, additions):
        try:
            with _netlink(root, container) as netlink:
                lost = _restore(netlink, added)
        except SwarmError:
            lost = [*added.addresses, *map(str, added.routes)]
        if lost:
            warn(
                f"{added.container} no longer has {', '.join(lost)}: restart it, unless it adds"
                " that again itself"
            )


def _survivors(
    docker: Docker, additions: Collection[Additions]
) -> Iterator[tuple[Additions, Container]]:
    """Yield the additions of the containers that have not restarted, each with its container."""
    current = {(found.id, found.started_at): found for found in read_containers(docker)}
    for added in additions:
        if container := current.get((added.container_id, added.started_at)):
            yield added, container


@contextlib.contextmanager
def _netlink(root: Path, container: Container) -> Iterator[IPRoute]:
    from pyroute2 import IPRoute, NetlinkError  # slow to import

    try:
        with in_netns(root / container.netns.lstrip("/")), IPRoute() as netlink:
            yield netlink
    except (NetlinkError, OSError) as error:
        raise HostError(f"cannot read the network of {container.name}: {error}") from error


def _addresses(netlink: IPRoute) -> list[tuple[int, str]]:
    """Return the index of each link with each of its addresses."""
    return [
        (entry["index"], entry.get_attr("IFA_LOCAL") or entry.get_attr("IFA_ADDRESS"))
        for entry in netlink.get_addr()
    ]


def _read(
    netlink: IPRoute, container: Container, own: list[str], gateways: Collection[str]
) -> Iterator[Additions]:
    addresses = _addresses(netlink)
    index = next((link for link, ip in addresses if ip in own), None)
    if index is None:
        return
    links = {index}
    for link in netlink.get_links():  # those that are stacked on it disappear with it
        if link.get_attr("IFLA_LINK") == index and link.get_attr("IFLA_LINK_NETNSID") is None:
            links.add(link["index"])
    extra = [
        ip
        for link, ip in addresses
        if link in links and ip not in own and not ipaddress.ip_address(ip).is_link_local
    ]
    routes = []
    for family in _ANYWHERE:
        for entry in netlink.get_routes(family=family):
            if entry["family"] != family:  # A kernel without IPv6 replies with its IPv4 routes.
                continue
            via = entry.get_attr("RTA_GATEWAY")
            is_static = entry["proto"] in _STATIC and entry.get_attr("RTA_OIF") == index
            if is_static and via and via not in gateways:
                routes.append(_route(entry))
    if extra or routes:
        yield Additions(
            container_id=container.id,
            container=container.name,
            started_at=container.started_at,
            own_address=own[0],
            addresses=tuple(extra),
            routes=tuple(routes),
        )


def _route(entry: Any) -> StaticRoute:
    return StaticRoute(
        target=f"{entry.get_attr('RTA_DST') or _ANYWHERE[entry['family']]}/{entry['dst_len']}",
        via=entry.get_attr("RTA_GATEWAY"),
        table=entry.get_attr("RTA_TABLE"),
        metric=entry.get_attr("RTA_PRIORITY") or 0,
        flags=entry["flags"] & _ONLINK,
    )


def _restore(netlink: IPRoute, added: Additions) -> list[str]:
    """Add a container's routes to its new interface, and describe what it still lacks."""
    from pyroute2 import NetlinkError

    indexes = {ip: index for index, ip in _addresses(netlink)}
    lost = [ip for ip in added.addresses if ip not in indexes]
    for route in added.routes:
        try:
            netlink.route(
                "replace",
                family=socket.AF_INET6 if ":" in route.target else socket.AF_INET,
                dst=route.target,
                gateway=route.via,
                oif=indexes[added.own_address],
                table=route.table,
                priority=route.metric,
                flags=route.flags,
            )
        except (KeyError, NetlinkError):
            lost.append(str(route))
    return lost
