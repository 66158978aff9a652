"""Keeps the automatic IPv6 subnet of a local network out of the overlay networks.

For IPv4, the agent reserves their subnets in the host's routing table. Docker has no such check for
IPv6, so this module chooses the subnet in its place if the engine's choice would overlap.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from ipaddress import ip_network
from typing import Final

import structlog

from swarm.docker.address_pools import free_parts
from swarm.docker.convert import Json, fields
from swarm.docker.network_copies import ENGINE_DRIVER
from swarm.docker.reloads import engine_pools
from swarm.errors import HostError
from swarm.util.ip import IPNetwork
from swarmctl.engineapi.networking.known_networks import known_networks
from swarmctl.engineapi.parameters import set_key
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.specs.objects import network_json

CHOOSING: Final = asyncio.Lock()
"""Held from the choice of a subnet until its network exists, so that no two get the same one."""

log = structlog.get_logger(component="engineapi")


def has_automatic_ipv6(body: Json) -> bool:
    """Return whether a request to create a network leaves its IPv6 subnet to Docker's allocator."""
    values = fields(body)
    ipam = values.get("ipam") or {}
    if values.get("enableipv6") is not True or not isinstance(ipam, dict):
        return False
    configs = fields(ipam).get("config") or []
    if values.get("configonly") or not isinstance(configs, list):
        return False
    if fields(ipam).get("driver") not in (None, "", "default"):
        return False
    return not any(":" in str(fields(config).get("subnet")) for config in configs)


async def choose_ipv6_subnet(call: Call, body: Json) -> None:
    """Add a free IPv6 subnet to the request, if Docker would choose one of an overlay network."""
    info = await call.engine.get("/info")
    path = call.engine.monitor.find()
    if info is None or path is None:
        return  # the request itself reports that
    try:
        pools = [pool for pool in await engine_pools(info, path) if pool.base.version == 6]
    except HostError as error:
        log.warning("engine.pools.unknown", reason=str(error))
        return
    if not pools:
        return
    networks = await call.engine.get("/networks") or ()
    local = _subnets(network for network in networks if network["Driver"] != ENGINE_DRIVER)
    default = next(free_parts(pools, local), None)
    swarm = map(network_json, (await known_networks(call)).networks)
    free = next(free_parts(pools, _subnets([*networks, *swarm])), None)
    if default is None or free is None or default.first == free.first:
        return
    ipam = fields(body).get("ipam") or {}
    configs = fields(ipam).get("config") or []
    set_key(ipam, "Config", [*configs, {"Subnet": str(free.first)}])
    set_key(body, "IPAM", ipam)


def _subnets(networks: Iterable[Json]) -> list[IPNetwork]:
    configs = (config for network in networks for config in network["IPAM"].get("Config") or ())
    return [
        ip_network(config["Subnet"], strict=False) for config in configs if config.get("Subnet")
    ]
