"""Encodes a host's routes, so that automatic subnets avoid them and others get a warning.

Nodes report them in an engine label, which managers of any release store:
``10.0.5.0/24,~10.8.0.0/14,@10.0.0.0/16``. A tilde marks a subnet behind a gateway, and an at sign a
*site*: the /16 around a private LAN of the host. The default route may lead to the rest of a site,
as to the other subnets of a cloud's private network.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Network, collapse_addresses, ip_network
from typing import Final, NamedTuple, TypeVar

from swarm.linux.interface_names import is_guest_interface
from swarm.model import Network, Node
from swarm.util.ip import IPNetwork

ROUTES_LABEL: Final = "overswarm.routes"

MAX_ROUTES: Final = 32
"""Maximum number of routes of each kind (direct, via a gateway, IPv6, site) that a node reports.

If a host has more routes, they are merged into wider subnets.
"""

MAX_NAMED: Final = 3
"""Maximum number of routes that one warning names."""

_SITE_SIZE: Final = 16
_SITE_MARK: Final = "@"
_MAX_ENTRIES: Final = 4 * MAX_ROUTES
PRIVATE_RANGES: Final = tuple(map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")))
"""The address ranges of RFC 1918."""

_Subnet = TypeVar("_Subnet", IPv4Network, IPv6Network)


class HostRoute(NamedTuple):
    """A subnet in a host's routing table. ``direct`` means that it needs no gateway."""

    target: IPNetwork
    interface: str = ""
    direct: bool = False

    def overlaps(self, subnet: IPNetwork) -> bool:
        return subnet.version == self.target.version and subnet.overlaps(self.target)

    def rules_out(self, subnet: IPNetwork) -> bool:
        """Return whether this route makes it likely that the site uses addresses in ``subnet``.

        A wider route through a gateway does not: a site rarely uses all of 10.0.0.0/8.
        """
        return self.overlaps(subnet) and (self.direct or self.target.prefixlen >= subnet.prefixlen)


def encode_routes(routes: Iterable[HostRoute], local: Iterable[IPNetwork] = ()) -> str:
    """Encode a host's IPv4 routes and the ``local`` subnets of its engines as a label value.

    IPv6 routes are omitted, because the default pool of IPv6 subnets is unique to the swarm.
    """
    local = set(local)
    kinds: dict[str, set[IPv4Network]] = {"": set(), "~": set(), _SITE_MARK: set()}
    for route in (*routes, *(HostRoute(subnet, direct=True) for subnet in local)):
        if isinstance(route.target, IPv4Network):
            marker = "" if route.direct else "~"
            kinds[marker].add(route.target)
            is_of_guests = route.target in local or is_guest_interface(route.interface)
            if route.direct and not is_of_guests and any(map(route.overlaps, PRIVATE_RANGES)):
                kinds[_SITE_MARK].add(_site_of(route.target.network_address))
    entries: list[str] = []
    for mark, subnets in kinds.items():
        entries.extend(f"{mark}{subnet}" for subnet in _summary(subnets))
    entries += map(str, _summary(subnet for subnet in local if isinstance(subnet, IPv6Network)))
    return ",".join(entries)


def _site_of(address: IPv4Address | str) -> IPv4Network:
    return IPv4Network((address, _SITE_SIZE), strict=False)


def _summary(subnets: Iterable[_Subnet]) -> list[_Subnet]:
    """Merge subnets into wider ones until at most ``MAX_ROUTES`` remain."""
    merged = sorted(subnets)
    for length in range(merged[0].max_prefixlen if merged else 0, -1, -1):
        if len(merged) <= MAX_ROUTES:
            break
        wider = (subnet.supernet(new_prefix=min(length, subnet.prefixlen)) for subnet in merged)
        merged = list(collapse_addresses(wider))
    return merged


@functools.lru_cache(maxsize=1024)
def decode_routes(label: str) -> frozenset[HostRoute]:
    """Return the routes in a label; malformed and surplus entries are skipped."""
    routes = set()
    for text in _entries(label):
        with contextlib.suppress(ValueError):
            routes.add(HostRoute(ip_network(text.removeprefix("~")), direct=text[0] != "~"))
    return frozenset(routes)


def _entries(label: str) -> list[str]:
    return label.split(",", _MAX_ENTRIES)[:_MAX_ENTRIES]


@functools.lru_cache(maxsize=1024)
def decode_sites(label: str, address: str) -> frozenset[IPv4Network]:
    """Return the sites of a node with this label and address; malformed ones are skipped."""
    sites = set()
    with contextlib.suppress(ValueError):
        sites.add(_site_of(address))
    for text in _entries(label):
        if text.startswith(_SITE_MARK):
            with contextlib.suppress(ValueError):
                sites.add(IPv4Network(text.removeprefix(_SITE_MARK)))
    return frozenset(sites)


def node_sites(nodes: Iterable[Node]) -> set[IPv4Network]:
    """Return the sites that nodes report, and those of their addresses."""
    return {site for node in nodes for site in decode_sites(routes_of(node), node.status.addr)}


def node_addresses(nodes: Iterable[Node]) -> Iterator[HostRoute]:
    """Yield a host route for each node's address, which is all that Docker engines report."""
    for node in nodes:
        with contextlib.suppress(ValueError):
            yield HostRoute(ip_network(node.status.addr))


def routes_of(node: Node) -> str:
    """Return the encoded routes that a node has reported."""
    engine = node.description.engine if node.description else None
    return engine.labels.get(ROUTES_LABEL, "") if engine else ""


def node_routes(nodes: Iterable[Node]) -> set[HostRoute]:
    """Return the routes that nodes report, and a host route for each node's address."""
    nodes = list(nodes)
    labels = set(map(routes_of, nodes))
    return set(node_addresses(nodes)).union(*map(decode_routes, labels))


def overlap_warning(network: Network, routes: Iterable[HostRoute]) -> str:
    """Describe the addresses of ``routes`` that a network hides from its containers, if any."""
    configs = network.ipam.configs if network.ipam else ()
    subnets = [ip_network(config.subnet, strict=False) for config in configs if config.subnet]
    overlapping = [route for route in routes if any(map(route.overlaps, subnets))]
    if not overlapping:
        return ""
    hiding = [str(cidr) for cidr in subnets if any(route.overlaps(cidr) for route in overlapping)]
    widest = sorted({(route.target.prefixlen, str(route.target)) for route in overlapping})
    targets = ", ".join(target for _, target in widest[:MAX_NAMED])
    return (
        f"network {network.spec.annotations.name} overlaps the hosts' route to {targets},"
        f" so its containers cannot reach outside addresses in {', '.join(hiding)}"
    )
