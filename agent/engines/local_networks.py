"""Compares the engines' local networks with the swarm's overlay networks. This does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_network
from typing import NamedTuple

from agent.networks.network import is_overlay
from swarm.docker.address_pools import Pool, free_parts, merged, overlapping
from swarm.model import Network
from swarm.reports.overlaps import SubnetOverlap
from swarm.util.ip import IPNetwork


class LocalSubnet(NamedTuple):
    """A subnet of a network that exists only on this host, such as a Compose project's bridge."""

    engine: str
    network: str
    cidr: IPNetwork


def subnets_of(network: Network) -> list[IPNetwork]:
    """Return the subnets of an overlay network. Other kinds of network have none."""
    configs = network.ipam.configs if network.ipam and is_overlay(network) else ()
    return [ip_network(config.subnet, strict=False) for config in configs if config.subnet]


def in_pools(overlays: Collection[IPNetwork], pools: Iterable[Pool]) -> list[IPNetwork]:
    """Return the IPv4 subnets of overlay networks that an engine with these pools could choose."""
    bases = [pool.base for pool in pools if pool.base.version == 4]
    return merged(overlapping(overlays, bases))


def has_free_subnet(pools: Iterable[Pool], taken: Collection[IPNetwork]) -> bool:
    """Return whether an engine with these pools can create another IPv4 network."""
    return any(free_parts((pool for pool in pools if pool.base.version == 4), taken))


def find_overlaps(
    local: Iterable[LocalSubnet], known: Iterable[Network], others: Collection[IPNetwork] = ()
) -> Iterator[SubnetOverlap]:
    """Yield the overlaps of local subnets with overlay networks.

    ``others`` are subnets of the swarm whose networks this node may not know by name.
    """
    names = {
        cidr: network.spec.annotations.name for network in known for cidr in subnets_of(network)
    }
    for subnet in local:
        for cidr in overlapping(names, (subnet.cidr,)) or overlapping(others, (subnet.cidr,)):
            if cidr not in names:  # it may consist of several networks
                cidr = max(cidr, subnet.cidr, key=lambda either: either.prefixlen)  # noqa: PLW2901
            yield SubnetOverlap(
                engine=subnet.engine,
                local_network=subnet.network,
                local_subnet=str(subnet.cidr),
                overlay_network=names.get(cidr, ""),
                overlay_subnet=str(cidr),
            )
