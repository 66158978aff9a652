"""Lets containers have fixed addresses in subnets that were added to a network in use.

Such a container is on an additional copy of the network (:mod:`swarm.docker.network_copies`). This
module chooses the copy for a request, and hides it from clients.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Sequence
from ipaddress import ip_address, ip_network
from typing import Final

from swarm.docker.containers import ContainerJson, endpoints_of
from swarm.docker.convert import Json, fields
from swarm.docker.network_copies import ENGINE_DRIVER, original_name
from swarm.util.ip import IPAddress
from swarmctl.engineapi.networking.known_networks import known_networks
from swarmctl.engineapi.networking.new_networks import NETWORK_SECONDS
from swarmctl.engineapi.networking.references import resolve_network
from swarmctl.engineapi.request import Call

_PAUSE: Final = 0.1


async def copy_for(call: Call, name: str, endpoint: object) -> str:
    """Return the name of the engine's copy of a network that accepts an endpoint's addresses."""
    addresses = fixed_addresses(endpoint)
    if not addresses:
        return name
    if found := await _find_copy(call, name, addresses):
        return found
    resolved = await resolve_network(call, name, await known_networks(call, [name]))
    network = resolved.stored if resolved else None
    if network and _covers((config.subnet for config in network.ipam.configs), addresses):
        for _ in range(round(NETWORK_SECONDS / _PAUSE)):  # The agent is about to create it.
            await asyncio.sleep(_PAUSE)
            if found := await _find_copy(call, name, addresses):
                return found
    return name


async def additional_copies(call: Call, names: Sequence[str]) -> list[str]:
    """Return the names of the additional copies of some networks."""
    copies = (network["Name"] for network in await _copies(call))
    return [copy for copy in copies if copy not in names and original_name(copy) in names]


async def hide_copies(call: Call, containers: Sequence[ContainerJson]) -> None:
    """Replace the names of additional copies in the engine's descriptions of containers."""
    names: set[str] = set()
    for container in containers:
        names.update(endpoints_of(container))
    if all(original_name(name) == name for name in names):
        return
    shown = {network["Name"]: original_name(network["Name"]) for network in await _copies(call)}
    for container in containers:
        endpoints = endpoints_of(container)
        for name in list(endpoints):
            endpoints[shown.get(name, name)] = endpoints.pop(name)
        host = container["HostConfig"]
        host["NetworkMode"] = shown.get(host["NetworkMode"], host["NetworkMode"])


async def _copies(call: Call) -> list[Json]:
    filters = json.dumps({"driver": [ENGINE_DRIVER]})
    return await call.engine.get("/networks", filters=filters) or []


async def _find_copy(call: Call, name: str, addresses: Sequence[IPAddress]) -> str:
    """Return the first copy of a network that has the addresses in its subnets, or ""."""
    copies = [copy for copy in await _copies(call) if original_name(copy["Name"]) == name]
    if not any(copy["Name"] == name for copy in copies):
        return name  # not an attachable overlay network
    for copy in sorted(copies, key=lambda copy: copy["Name"]):
        if _covers((config["Subnet"] for config in copy["IPAM"]["Config"]), addresses):
            return str(copy["Name"])
    return ""


def fixed_addresses(endpoint: object) -> list[IPAddress]:
    config = fields(fields(endpoint, "an endpoint").get("ipamconfig"), "IPAMConfig")
    texts = filter(None, (config.get("ipv4address"), config.get("ipv6address")))
    try:
        return [ip_address(str(text)) for text in texts]
    except ValueError:
        return []  # the engine refuses it


def _covers(subnets: Iterable[str], addresses: Sequence[IPAddress]) -> bool:
    networks = [ip_network(subnet, strict=False) for subnet in subnets if subnet]
    return all(any(address in network for network in networks) for address in addresses)
