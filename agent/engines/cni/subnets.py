"""Reads the subnets of Podman's own networks, and narrows the pools from which it takes new ones.

Podman would also avoid the subnets in our network files, but it would then refuse them when a user
chooses them. So a drop-in file overrides its pools instead, while an overlay network lies in them.

All functions block and should be called in a worker thread.

Source: containers.conf(5); containers/common ``libnetwork/internal/util``.
"""

from __future__ import annotations

import contextlib
import json
import tomllib
from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Network, ip_network
from pathlib import Path
from typing import Any, Final

from agent.engines.local_networks import LocalSubnet
from swarm.docker.address_pools import PODMAN_DROP_IN, Pool, free_parts
from swarm.util.ip import IPNetwork

_CONFIGURATION: Final = ("usr/share/containers/containers.conf", "etc/containers/containers.conf")
_BUILT_IN_POOLS: Final = tuple(
    Pool(IPv4Network(base), 24)
    for base in ("10.89.0.0/16", "10.90.0.0/15", "10.92.0.0/14", "10.96.0.0/11", "10.128.0.0/9")
)
_HEADER: Final = (
    "# Written by Overswarm's daemon: Podman's pools without the subnets of the swarm's networks."
)
_MALFORMED: Final = (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError)


def local_subnets(files: Iterable[Path]) -> Iterator[LocalSubnet]:
    """Yield the subnets in the network files of CNI and netavark. Malformed files are skipped."""
    for path in files:
        with contextlib.suppress(*_MALFORMED):
            text = path.read_text(encoding="utf-8")
            network = json.loads(text)
            engine = "Podman" if "podman" in text or "driver" in network else "CNI"
            for subnet in _subnets_in(network):
                yield LocalSubnet(engine, str(network["name"]), ip_network(subnet, strict=False))


def _subnets_in(value: Any) -> Iterator[str]:
    """Yield the values of all keys named ``subnet``, which both formats use at various depths."""
    if isinstance(value, dict):
        if isinstance(value.get("subnet"), str):
            yield value["subnet"]
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _subnets_in(item)


def drop_in(root: Path, overlays: Collection[IPNetwork]) -> bytes | None:
    """Return the content of the drop-in file, or None if Podman should keep its pools.

    It keeps them if no overlay network lies in them, or if nothing would be left.
    """
    pools = _configured_pools(root)
    free = tuple(free_parts(pools, overlays))
    if not free or free == pools:
        return None
    entries = [f'  {{"base" = "{pool.base}", "size" = {pool.size}}},' for pool in free]
    return "\n".join([_HEADER, "[network]", "default_subnet_pools = [", *entries, "]\n"]).encode()


def _configured_pools(root: Path) -> tuple[Pool, ...]:
    """Return the pools that Podman would use without our drop-in file."""
    ours = root / PODMAN_DROP_IN
    others = sorted(path for path in ours.parent.glob("*.conf") if path != ours)
    pools = _BUILT_IN_POOLS
    for path in (*(root / name for name in _CONFIGURATION), *others):
        with contextlib.suppress(*_MALFORMED):
            settings = tomllib.loads(path.read_text(encoding="utf-8"))
            entries = settings["network"]["default_subnet_pools"]
            pools = tuple(
                Pool(IPv4Network(entry["base"], strict=False), min(int(entry["size"]), 32))
                for entry in entries
            )
    return pools
