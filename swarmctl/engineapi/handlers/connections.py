"""Handlers that connect a container to a network, and disconnect it.

To the engine, the swarm's networks are local ones. These handlers add what dockerd does only for
networks of swarm scope. Source: moby ``daemon/container_operations.go``.
"""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace
from typing import Final

from swarm.docker.containers import ContainerJson, ListedContainer, endpoints_of
from swarm.docker.convert import Json, fields
from swarm.docker.network_copies import original_name
from swarmctl.engineapi.errors import RefusedError, not_found
from swarmctl.engineapi.networking.added_subnets import copy_for, fixed_addresses
from swarmctl.engineapi.networking.attachments import find_refusal, not_attachable
from swarmctl.engineapi.networking.known_networks import known_networks
from swarmctl.engineapi.networking.new_networks import NETWORK_SECONDS, wait_for_engine
from swarmctl.engineapi.networking.references import ResolvedNetwork, resolve_network
from swarmctl.engineapi.parameters import set_key
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import Response
from swarmctl.engineapi.upstream.containers import find_container
from swarmctl.engineapi.versions import check_connect

UNDO_SECONDS: Final = 15.0
"""Maximum time for which a refusal is held back until the container is unchanged again."""

_PAUSE: Final = 0.2
_SWARM_ID: Final = re.compile(r"[0-9a-z]{25}")


async def connect(call: Call) -> Response:
    body = await call.body()
    check_connect(await call.gap(), body)
    endpoint = fields(body).get("endpointconfig")
    drop_swarm_id(endpoint)
    network = await _swarm_network(call)
    if network is None:
        return await _connect_to_other(call, body)
    name = network.engine_name()
    if network.in_engine is None and network.stored and network.stored.spec.attachable:
        await wait_for_engine(call, [name])
    name = await copy_for(call, name, endpoint)
    container = await _find(call, body)
    if container is None or not (await call.engine.facts()).is_docker:
        return await _send(call, name, "connect", body)
    current = _current_copy(container, network)
    if container["State"] in {"running", "paused", "restarting"}:
        await _check_running(call, container, network, endpoint)
        response = await _send(call, name, "connect", body)
        if response.status != 200 and network.is_overlay:
            await _wait_for_undo(call, container["Id"], network)
        return response
    # If the container has this network already, the engine checks the settings but drops them.
    response = await _send(call, name, "connect", body)
    if current is None or response.status != 200:
        return response
    response = await _send(call, current, "disconnect", {"Container": container["Id"]})
    if current != name or response.status != 200:
        return response
    return await _send(call, name, "connect", body)


async def disconnect(call: Call) -> Response:
    body = await call.body()
    network = await _swarm_network(call)
    if network is None:
        return await call.ask_engine(body)
    name = network.engine_name()
    if container := await _find(call, body):
        name = _current_copy(container, network) or name
    return await _send(call, name, "disconnect", body)


def has_swarm_id(endpoint: object) -> bool:
    """Return whether endpoint settings name a swarm network by its ID, as copied ones do."""
    network_id = fields(endpoint).get("networkid") if isinstance(endpoint, dict) else ""
    return bool(_SWARM_ID.fullmatch(str(network_id)))


def drop_swarm_id(endpoint: object) -> None:
    """Clear a swarm network ID in endpoint settings, so that the engine uses the name instead."""
    if isinstance(endpoint, dict) and has_swarm_id(endpoint):
        set_key(endpoint, "NetworkID", "")


async def _swarm_network(call: Call) -> ResolvedNetwork | None:
    """Return the network in a request's path, if it is one of the swarm's."""
    known = await known_networks(call, [call.name])
    if await call.engine.is_absent():
        raise not_found("network", call.name)
    network = await resolve_network(call, call.name, known, for_container=True)
    return network if network is not None and network.is_of_swarm else None


async def _connect_to_other(call: Call, body: Json) -> Response:
    response = await call.ask_engine(body)
    if response.status == 404 and await _find(call, body):
        # A worker knows a network that is not attachable only while it has tasks there.
        refusal = await find_refusal(call, call.name, seconds=NETWORK_SECONDS)
        if refusal is not None and refusal.code == 403:
            raise _refused(not_attachable(call.name))
    return response


async def _check_running(
    call: Call, container: ListedContainer, network: ResolvedNetwork, endpoint: object
) -> None:
    """Refuse a connection before the engine, which would keep the network in the container."""
    name = min(container["Names"], key=lambda name: name.count("/"))[1:]  # The others are links.
    if container["State"] == "restarting":
        raise RefusedError(409, f"container {name} is restarting: wait until it runs, or stop it")
    current = _current_copy(container, network)
    if current is not None and endpoints_of(container)[current]["EndpointID"]:
        raise RefusedError(
            409,
            f"{name} is already attached to network {network.name}:"
            f" endpoint with name {name} already exists in network {network.name}",
        )
    if not network.is_overlay:
        return
    if network.stored is None:
        return  # The daemon is away. The engine waits for it, and it undoes a refusal.
    if not network.stored.spec.attachable:
        raise _refused(not_attachable(network.name))
    refusal = await find_refusal(call, network.id, map(str, fixed_addresses(endpoint)))
    # The engine refuses an address outside the subnets itself, and changes nothing.
    if refusal is not None and refusal.reason != "INVALID_ARGUMENT":
        raise _refused(refusal, f"Could not attach to network {network.name}: ")


def _refused(error: RefusedError, prefix: str = "") -> RefusedError:
    """Give a manager's refusal dockerd's status. 403 and 409 would mean "already connected"."""
    return RefusedError(500, f"{prefix}{error}", reason=error.reason)


async def _wait_for_undo(call: Call, container_id: str, network: ResolvedNetwork) -> None:
    """Wait until the agent has removed a refused network from the container."""
    for _ in range(round(UNDO_SECONDS / _PAUSE)):
        # The list of containers omits a refused network.
        status, _, data = await call.engine.forward("GET", f"/containers/{container_id}/json", None)
        if status != 200 or _current_copy(json.loads(data), network) is None:
            return
        await asyncio.sleep(_PAUSE)


def _current_copy(container: ContainerJson, network: ResolvedNetwork) -> str | None:
    """Return the name under which a container lists a network, if it does."""
    for name in endpoints_of(container):
        if network.name in {name, original_name(name)}:
            return name
    return None


async def _find(call: Call, body: Json) -> ListedContainer | None:
    return await find_container(call.engine, str(fields(body).get("container") or ""))


async def _send(call: Call, network: str, action: str, body: Json) -> Response:
    return await replace(call, path=f"/networks/{network}/{action}").ask_engine(body)
