"""Handlers for ``/containers``, which translate network IDs between the swarm and the engine.

Docker before version 25 connects a new container to only one network. Clients expect more of the
API version that we report, so the remaining networks are connected separately.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import quote, urlencode

from swarm.api import codec
from swarm.contract import KEPT_MAC_OPTION, TASK_LABEL
from swarm.docker.containers import ContainerJson, EndpointJson, endpoints_of
from swarm.docker.convert import Json, fields
from swarm.model import NetworkSpec
from swarm.settings.ineffective_labels import check_labels, check_mode
from swarm.settings.labels import Place
from swarm.settings.policy import ALLOW
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers.connections import drop_swarm_id, has_swarm_id
from swarmctl.engineapi.handlers.networks import (
    shown_ids,
)
from swarmctl.engineapi.networking.added_subnets import additional_copies, copy_for, hide_copies
from swarmctl.engineapi.networking.attachments import find_refusal, not_attachable
from swarmctl.engineapi.networking.known_networks import known_networks
from swarmctl.engineapi.networking.new_networks import NETWORK_SECONDS, wait_for_engine
from swarmctl.engineapi.networking.references import engine_names, resolve_network
from swarmctl.engineapi.parameters import set_key
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.specs.writers import check_created, one_off_advice
from swarmctl.engineapi.transport.responses import Response
from swarmctl.engineapi.versions import translate_container

SEVERAL_NETWORKS: Final = (1, 44)
"""First API version that can create a container with several networks."""

_MODES: Final = frozenset({"", "default", "bridge", "host", "none"})
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
_LIMIT: Final = re.compile(r"[1-9][0-9]{0,18}")


async def create(call: Call) -> Response:
    body = await call.body()
    warnings = translate_container(await call.gap(), body)
    check_labels(_labels(body), Place.CONTAINER)
    if call.version >= SEVERAL_NETWORKS:  # Earlier versions ignore the endpoint's address.
        warnings += _replace_outdated_mac(body)
    for endpoint in _endpoints(body).values():
        drop_swarm_id(endpoint)
    names = {name for name in _networks(body) if name not in _MODES and ":" not in name}
    for text in sorted(names):
        warnings += await _prepare_network(call, body, text)
    for name, endpoint in _endpoints(body).items():
        if (copy := await copy_for(call, name, endpoint)) != name:
            _rename_networks(body, {name: copy})
    is_old = (await call.engine.facts()).newest < SEVERAL_NETWORKS
    others = _pop_extra_endpoints(body) if is_old else {}
    answer = await call.ask_engine(body)
    if answer.status != 201:
        return answer
    created = json.loads(answer.body)
    await check_created(call, body, created["Id"])
    for name, endpoint in others.items():
        request = {"Container": created["Id"], "EndpointConfig": endpoint}
        path = f"/networks/{quote(name, safe='')}/connect"
        status, kind, data = await call.engine.forward("POST", path, request)
        if status >= 400:
            await call.engine.forward("DELETE", f"/containers/{created['Id']}?force=1", None)
            return Response(status=status, body=data, headers={"Content-Type": kind})
        if fields(endpoint).get("macaddress"):
            reason = (await call.gap()).explain(f"the MAC address on {name}", SEVERAL_NETWORKS)
            warnings.append(f"{reason}; it has no effect")
    if warnings:
        created["Warnings"] = [*(created.get("Warnings") or ()), *warnings]
        answer.body = json.dumps(created).encode() + b"\n"
    return answer


def _labels(body: Json) -> dict[str, str]:
    labels = fields(body).get("labels")
    if not isinstance(labels, dict):
        return {}
    return {key: str(value or "") for key, value in labels.items()}


def _replace_outdated_mac(body: Json) -> list[str]:
    """Replace a MAC address that contradicts the endpoint's in a copied description, and warn.

    The agent has to inspect the containers that run on overlays, which can leave such an address
    behind (see ``InspectedContainer``). The engine would refuse to create the container again.
    """
    endpoint = _endpoints(body).get(next(_networks(body)))
    outdated = fields(body).get("macaddress")
    current = fields(endpoint).get("macaddress") if has_swarm_id(endpoint) else None
    if not outdated or not current or outdated == current:
        return []
    set_key(body, "MacAddress", current)
    return [f"the MAC address {outdated} has no effect, because the endpoint has {current}"]


async def build_query(call: Call, query: str) -> str:
    """Return the query of a build, with the engine's name for its containers' network."""
    text = call.query.get("networkmode", "")
    if text in _MODES or not (name := (await engine_names(call, [text])).get(text)):
        return query
    others = [part for part in query.split("&") if not part.startswith("networkmode=")]
    return "&".join([*others, urlencode({"networkmode": name})])


async def describe(call: Call) -> Response:
    """List or inspect containers, showing the same network IDs as ``/networks``.

    Docker Compose recreates a container if the IDs differ.
    """
    answer = await (call.ask_engine() if call.name else _list(call))
    if answer.status != 200:
        return answer
    document = json.loads(answer.body)
    containers: list[ContainerJson] = document if isinstance(document, list) else [document]
    await hide_copies(call, containers)
    endpoints: list[EndpointJson] = []
    for container in containers:
        networks = endpoints_of(container)  # Docker omits the IDs of unused networks.
        endpoints += [endpoint for endpoint in networks.values() if endpoint["NetworkID"]]
    shown = await shown_ids(call, (endpoint["NetworkID"] for endpoint in endpoints))
    for endpoint in endpoints:
        endpoint["NetworkID"] = shown.get(endpoint["NetworkID"], endpoint["NetworkID"])
        _show_kept_mac(endpoint)
    answer.body = json.dumps(document, separators=(",", ":")).encode() + b"\n"
    return answer


def _show_kept_mac(endpoint: EndpointJson) -> None:
    """Show the MAC address that our driver gives an endpoint, in place of the driver's option."""
    if mac := (endpoint.get("DriverOpts") or {}).pop(KEPT_MAC_OPTION, ""):
        endpoint["DriverOpts"] = endpoint["DriverOpts"] or None
        endpoint["MacAddress"] = mac if endpoint["EndpointID"] else ""


async def _list(call: Call) -> Response:
    """List containers, handling the ``network`` and ``is-task`` filters for the engine."""
    if not any(name in call.query.get("filters", "") for name in ('"network"', '"is-task"')):
        return await call.ask_engine()
    query = dict(call.query)
    filters = call.filters(None)
    if texts := filters.get("network"):
        names = await engine_names(call, texts)
        filters["network"] = [names.get(text, text) for text in texts]
        filters["network"] += await additional_copies(call, filters["network"])
    wants_tasks = _take_is_task(filters)
    limit = None
    if wants_tasks is not None and _LIMIT.fullmatch(query.get("limit", "")):
        limit = int(query.pop("limit"))
        query["all"] = "1"  # in Docker, a limit also includes stopped containers
    answer = await call.ask_engine(query=urlencode({**query, "filters": json.dumps(filters)}))
    if wants_tasks is not None and answer.status == 200:
        containers = json.loads(answer.body)
        kept = []
        for container in containers:
            is_task = TASK_LABEL in (container["Labels"] or ())
            if is_task == wants_tasks:
                kept.append(container)
        answer.body = json.dumps(kept[:limit]).encode()
    return answer


def _take_is_task(filters: dict[str, list[str]]) -> bool | None:
    """Remove the filter ``is-task``, and return its value."""
    values = {_BOOLEANS.get(text) for text in filters.pop("is-task", ())}
    if None in values or len(values) > 1:
        raise RefusedError(400, "invalid filter 'is-task': give either true or false")
    return next(iter(values), None)


def _pop_extra_endpoints(body: Json) -> Json:
    """Remove all but the primary endpoint from a request, and return them by network name."""
    endpoints = _endpoints(body)
    if not endpoints:
        return {}
    mode = next(_networks(body))
    first = mode if mode in endpoints else next(iter(endpoints))
    if mac := fields(endpoints[first]).get("macaddress"):
        body["MacAddress"] = mac  # older engines expect it here
    others = {name: endpoint for name, endpoint in endpoints.items() if name != first}
    for name in others:
        del endpoints[name]
    return others


def _networks(body: Json) -> Iterator[str]:
    """Yield the networks that a container is to be connected to."""
    yield str(fields(fields(body).get("hostconfig"), "HostConfig").get("networkmode") or "")
    yield from _endpoints(body)


def _endpoints(body: Json) -> Json:
    networking = fields(fields(body).get("networkingconfig"), "NetworkingConfig")
    endpoints = networking.get("endpointsconfig") or {}
    fields(endpoints, "EndpointsConfig")  # checks the type
    return endpoints


def _rename_networks(body: Json, names: dict[str, str]) -> None:
    """Replace the swarm's network IDs in a request with names, which the engine recognises."""
    for part in body.values():
        if not isinstance(part, dict):
            continue
        for key, value in part.items():
            if key.lower() == "networkmode":
                part[key] = names.get(value, value)
            elif key.lower() == "endpointsconfig" and value:
                part[key] = {names.get(network, network): value[network] for network in value}


async def _prepare_network(call: Call, body: Json, text: str) -> list[str]:
    """Make the engine understand a network reference in a request, and return warnings.

    An unknown network fails only at the start: a 404 here would make clients pull the image.

    Raises:
        RefusedError: the network is not for this container.
    """
    network = await resolve_network(call, text, for_container=True)
    if network is None:
        return await _wait_if_unseen(call, text)
    if not network.is_of_swarm:
        return []
    if ALLOW in _labels(body) and network.stored is not None:
        check_mode(codec.decode(NetworkSpec, network.stored.spec))
    name = network.engine_name()
    _rename_networks(body, {text: name})
    if network.in_engine is None and network.stored is not None:
        if not network.stored.spec.attachable:
            raise not_attachable(name, one_off_advice(body))
        await wait_for_engine(call, [name])
    return []


async def _wait_if_unseen(call: Call, text: str) -> list[str]:
    """Wait for a network that this worker has not heard of, unless the managers rule it out."""
    known = await known_networks(call, [text])
    if known.from_managers or known.outage is not None or not (await call.daemon.info()).node_id:
        return []
    refusal = await find_refusal(call, text, seconds=NETWORK_SECONDS)
    if refusal is None:
        await wait_for_engine(call, [text])
    return [str(not_attachable(text))] if refusal is not None and refusal.code == 403 else []
