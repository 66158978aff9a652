"""Predicts the IPv4 addresses that Docker gives to the containers on a bridge.

Source: libnetwork's ``ipamutils`` for the default pools.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from swarm.docker.convert import Json
from swarm.linux.firewall import Condition, Filter, parse_range
from swarmctl.migrate.options import Options

_FIRST_POOL: Final = parse_range("172.17.0.0-172.31.255.255")
_FIRST_POOL_PREFIX: Final = 16
_SPARE_POOL: Final = "192.168.0.0/16"
_SPARE_SUBNETS: Final = tuple(IPv4Network(_SPARE_POOL).subnets(new_prefix=20))
"""The subnets that Docker uses by default once the first pool is exhausted."""
_USED_ADDRESSES: Final = 256
"""Number of addresses at the start of a spare subnet that its containers are assumed to use."""


def declared_subnets(network: Json, engine: Options) -> list[str]:
    """Return the subnets that a network has by its definition, and not from a pool."""
    texts = [pool.get("subnet", "") for pool in network.get("ipam", {}).get("config", ())]
    if network.get("name") == "bridge":
        texts.append(engine.value("bip"))
    subnets = []
    for text in texts:
        with contextlib.suppress(ValueError):
            subnets.append(str(IPv4Network(text, strict=False)))
    return subnets


def pool_ranges(
    engine: Options, neighbours: Sequence[IPv4Network], filters: Sequence[Filter]
) -> list[str]:
    """Return the ranges that the containers of any other network may be in.

    Docker skips each subnet that overlaps one of the host's ``neighbours``.
    """
    configured = list(_configured_pools(engine))
    ranges = []
    for pool, prefix in configured or [(_FIRST_POOL, _FIRST_POOL_PREFIX)]:
        ranges += _free_ranges(pool, prefix, neighbours)
    if not configured:
        ranges += _named_spare_ranges(neighbours, filters)
    return [_format(addresses) for addresses in ranges or [parse_range(_SPARE_POOL)]]


def _configured_pools(engine: Options) -> Iterator[tuple[range, int]]:
    """Yield each IPv4 pool of a flag or of the file, with the prefix length of its subnets."""
    for text in engine.values("default-address-pools"):
        base = re.search(r"(?:\d+\.){3}\d+/\d+", text)
        size = re.search(r"size\W+(\d+)", text, re.IGNORECASE)
        if base:
            with contextlib.suppress(ValueError):
                pool = IPv4Network(base[0], strict=False)
                yield parse_range(str(pool)), max(pool.prefixlen, int(size[1]) if size else 0)


def _free_ranges(pool: range, prefix: int, neighbours: Sequence[IPv4Network]) -> list[range]:
    pieces = []
    start = pool.start
    widened = [subnet.supernet(max(0, subnet.prefixlen - prefix)) for subnet in neighbours]
    for subnet in sorted(widened):
        taken = parse_range(str(subnet))
        pieces.append(range(start, min(taken.start, pool.stop)))
        start = max(start, taken.stop)
    pieces.append(range(start, pool.stop))
    return [piece for piece in pieces if piece]


def _named_spare_ranges(
    neighbours: Sequence[IPv4Network], filters: Sequence[Filter]
) -> list[range]:
    """Return one spare subnet for each set of address conditions that names some of them.

    Few hosts ever use these subnets, while most LANs are in the same pool. So a rule counts only
    if it names the addresses that containers would get.
    """
    conditions = list(_address_conditions(filters))
    samples: dict[tuple[bool | None, ...], range] = {}
    for subnet in _SPARE_SUBNETS:
        if any(subnet.overlaps(neighbour) for neighbour in neighbours):
            continue
        used = parse_range(str(subnet))[:_USED_ADDRESSES]
        packet = dict.fromkeys(("saddr", "daddr"), _format(used))
        results = tuple(condition.holds(packet) for condition in conditions)
        if results != tuple(condition.negated for condition in conditions):
            samples.setdefault(results, used)
    return list(samples.values())


def _address_conditions(filters: Sequence[Filter]) -> Iterator[Condition]:
    for table in filters:
        for rules in table.chains.values():
            for rule in rules:
                yield from (test for test in rule.conditions if test.field in {"saddr", "daddr"})


def _format(addresses: range) -> str:
    return f"{IPv4Address(addresses[0])}-{IPv4Address(addresses[-1])}"
