"""The address pools from which Docker and Podman choose the subnets of their local networks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_interface, ip_network
from typing import Any, Final, NamedTuple

from swarm.util.ip import IPNetwork


class Pool(NamedTuple):
    """An address range that an engine divides into subnets with the prefix length ``size``."""

    base: IPNetwork
    size: int

    @property
    def first(self) -> IPNetwork:
        """The lowest subnet of the pool."""
        return ip_network((self.base.network_address, self.size))


DOCKER_POOLS: Final = (
    Pool(IPv4Network("172.17.0.0/16"), 16),
    Pool(IPv4Network("172.18.0.0/15"), 16),
    Pool(IPv4Network("172.20.0.0/14"), 16),
    Pool(IPv4Network("172.24.0.0/13"), 16),
    Pool(IPv4Network("192.168.0.0/16"), 20),
)
"""Docker's built-in IPv4 pools. Its built-in IPv6 pool is unique to each host.

Source: moby ``libnetwork/ipamutils``.
"""

PODMAN_DROP_IN: Final = "etc/containers/containers.conf.d/zz-overswarm.conf"
"""The file in which the daemon narrows Podman's pools, relative to the root directory."""


def docker_pools(info: Mapping[str, Any]) -> tuple[Pool, ...]:
    """Return the pools of a Docker engine, given its response to ``/info``."""
    entries = info.get("DefaultAddressPools") or ()
    configured = (
        Pool(ip_network(entry["Base"], strict=False), int(entry["Size"])) for entry in entries
    )
    return tuple(configured) or DOCKER_POOLS


def overlapping(subnets: Iterable[IPNetwork], others: Collection[IPNetwork]) -> list[IPNetwork]:
    """Return the subnets that overlap any of ``others``."""
    return [subnet for subnet in subnets if any(map(subnet.overlaps, others))]


def merged(subnets: Collection[IPNetwork]) -> list[IPNetwork]:
    """Return the fewest subnets that contain exactly the same addresses, with IPv4 first."""
    ipv4 = (subnet for subnet in subnets if isinstance(subnet, IPv4Network))
    ipv6 = (subnet for subnet in subnets if isinstance(subnet, IPv6Network))
    return [*collapse_addresses(ipv4), *collapse_addresses(ipv6)]


def without(subnets: Iterable[IPNetwork], others: Collection[IPNetwork]) -> frozenset[IPNetwork]:
    """Return the parts of ``subnets`` that lie outside all of ``others``."""
    pools = (Pool(subnet, subnet.max_prefixlen) for subnet in subnets)
    return frozenset(part.base for part in free_parts(pools, others))


def count_assignable(config: Mapping[str, Any]) -> int:
    """Return how many IPv4 addresses an entry of a network's ``IPAM.Config`` has for containers."""
    if not config.get("Subnet"):
        return 0
    subnet = ip_network(config["Subnet"], strict=False)
    if subnet.version != 4:
        return 0
    try:
        dynamic = ip_network(config.get("IPRange") or subnet, strict=False)
        named = [config.get("Gateway"), *(config.get("AuxiliaryAddresses") or {}).values()]
        taken = {ip_interface(address).ip for address in named if address}
    except ValueError:  # Other IPAM drivers may have their own notation.
        return 0
    taken |= {subnet.network_address, subnet.broadcast_address}
    count = dynamic.num_addresses - sum(address in dynamic for address in taken)
    # Some engines do not report a gateway that they have chosen from the range.
    return count if config.get("Gateway") else count - 1


def free_parts(pools: Iterable[Pool], taken: Collection[IPNetwork]) -> Iterator[Pool]:
    """Yield the parts of the pools whose subnets overlap none of ``taken``, in order."""
    for pool in pools:
        conflicts = overlapping(taken, (pool.base,))
        if not conflicts:
            yield pool
        elif pool.base.prefixlen < pool.size and all(
            conflict.prefixlen > pool.base.prefixlen for conflict in conflicts
        ):
            yield from free_parts(
                (Pool(half, pool.size) for half in pool.base.subnets()), conflicts
            )
