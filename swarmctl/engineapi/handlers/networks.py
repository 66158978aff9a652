"""Handlers for ``/networks``, covering both swarm networks and the engine's local networks."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final
from urllib.parse import quote

import structlog

from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2, objects_pb2, types_pb2
from swarm.api.overswarm.v1 import local_pb2, networks_pb2
from swarm.docker.convert import Json, fields
from swarm.docker.network_copies import ENGINE_DRIVER, name_is_taken
from swarm.docker.predefined import PREDEFINED
from swarm.reports.overlaps import GATEWAY_BRIDGE
from swarm.settings.policy import STACK_LABEL, is_policy_label
from swarmctl.engineapi.errors import MULTI_HOST_ON_WORKER, RefusedError, not_found
from swarmctl.engineapi.networking import network_filters
from swarmctl.engineapi.networking.known_networks import KnownNetworks, known_networks
from swarmctl.engineapi.networking.local_subnets import (
    CHOOSING,
    choose_ipv6_subnet,
    has_automatic_ipv6,
)
from swarmctl.engineapi.networking.new_networks import (
    encryption_warnings,
    overlap_warnings,
    wait_for_nodes,
    wait_for_removal,
)
from swarmctl.engineapi.networking.plugin_networks import create_on_engine
from swarmctl.engineapi.networking.references import (
    ResolvedNetwork,
    is_about_swarm,
    resolve_network,
    swarm_id,
)
from swarmctl.engineapi.request import Call, labels_of, warn_of_other_keys
from swarmctl.engineapi.specs.objects import (
    is_node_local,
    network_json,
    network_spec,
    services_json,
)
from swarmctl.engineapi.transport.responses import Response, answer
from swarmctl.engineapi.upstream.engine_state import EngineDownError
from swarmctl.engineapi.versions import translate_network
from swarmctl.warnings.spec_warnings import network_warnings

_STATUS_SINCE: Final = (1, 52)
_PREDEFINED_NAMES: Final = [network.spec.annotations.name for network in PREDEFINED]
_CREATE_KEYS: Final = (
    "name",
    "checkduplicate",
    "driver",
    "scope",
    "options",
    "labels",
    "ipam",
    "internal",
    "enableipv4",
    "enableipv6",
    "attachable",
    "ingress",
    "configonly",
    "configfrom",
)

log = structlog.get_logger(component="engineapi")


async def list_(call: Call) -> Response:
    names = ("driver", "type", "name", "id", "label", "scope", "dangling")
    filters = call.filters(names)
    stack = labels_of(filters.get("label", ())).get(STACK_LABEL, "")
    is_required = filters.get("scope") == ["swarm"]
    known, (others, outage) = await asyncio.gather(
        known_networks(call, stack=stack if stack.isascii() else "", is_required=is_required),
        _engine_part(call, filters),
    )
    ours = [network_json(network) for network in known.networks]
    if "dangling" in filters:
        unused = network_filters.dangling(filters["dangling"])
        used = await _used_networks(call, known) if ours else set()
        ours = [
            network for network in ours if (network["Id"] in used or network["Ingress"]) != unused
        ]
    ours = await network_filters.select(ours, filters)
    response = answer([*ours, *_without_copies(others, known.networks)])
    if outage is not None:
        log.warning("networks.list.only_swarm", reason=str(outage))
        response.headers["Warning"] = '199 - "local networks are missing: the engine is down"'
    elif known.outage is not None:
        log.warning("networks.list.only_local", reason=str(known.outage))
        response.headers["Warning"] = (
            '199 - "swarm networks may be missing: the swarm is unavailable"'
        )
    return response


async def _engine_part(
    call: Call, filters: dict[str, list[str]]
) -> tuple[list[Json], EngineDownError | None]:
    """Return the engine's part of a list. Only a stack's list may instead have an outage.

    ``docker stack`` must work while the engine is down, and its services use no local networks.
    """
    if filters.get("scope") == ["swarm"] or filters.get("driver") == ["overlay"]:
        return [], None  # a standalone engine has no such networks
    if STACK_LABEL not in labels_of(filters.get("label", ())):
        return await _engine_networks(call, filters), None
    try:
        async with call.engine.optional():
            return await _engine_networks(call, filters), None
    except EngineDownError as error:
        return [], error


async def _engine_networks(call: Call, filters: dict[str, list[str]]) -> list[Json]:
    return await call.engine.get("/networks", filters=json.dumps(filters)) or []


def _without_copies(engine_networks: list[Json], networks: list[objects_pb2.Network]) -> list[Json]:
    """Filter out the engine networks that the agent created to represent swarm networks."""
    local = {network.spec.annotations.name for network in networks if is_node_local(network)}
    return [
        network
        for network in engine_networks
        if network["Driver"] != ENGINE_DRIVER and network["Name"] not in local
    ]


async def inspect(call: Call) -> Response:
    scope = call.query.get("scope")
    if scope == "swarm" and (await call.daemon.info()).manager:
        networks = await _service_networks(call, [call.name])
        known = KnownNetworks(networks=networks, from_managers=True)
    elif scope == "local":
        known = KnownNetworks(networks=[])
    else:
        known = await known_networks(call, [call.name])
    found = await resolve_network(call, call.name, known)
    if found is None and known.outage is not None:
        # Compose creates a missing network only after this status.
        text = f"network {call.name} not found on this node; the managers did not answer"
        raise RefusedError(404, f"{text}: {known.outage}")
    if found is None or _is_left_to_engine(found, known):
        return await _ask_engine_about(call, found)
    network = found.stored
    if scope == "local" or (network is None and known.from_managers) or known.is_unused(found.id):
        raise not_found("network", call.name)
    if network is None:  # The daemon is away, or has not heard from the managers yet.
        shown = {"Id": found.id, "Scope": "swarm", "Driver": "overlay"}
        return answer({**(await _engine_network(call, found.engine_name()) or {}), **shown})
    if is_node_local(network):
        return answer({**network_json(network), **await _local_part(call, network)})
    endpoints = local_pb2.ListEndpointsResponse()
    request = local_pb2.ListEndpointsRequest(network=network.id)
    try:
        endpoints = await call.daemon.local.ListEndpoints(request)
    except RefusedError as error:
        if error.code != 404:  # 404 means that no local container uses the network
            raise
    result = network_json(network, endpoints, verbose=call.flag("verbose"))
    info = await call.daemon.info()
    if endpoints.local:
        own = await _own_peer(call, info.advertise_addr)
        result["Peers"] = [*own, *result.get("Peers", ())]
    if call.flag("verbose"):
        ids = [network.id]
        services = await call.daemon.services.list(network_ids=ids) if known.from_managers else ()
        if shown := services_json(network.id, endpoints, services, info.advertise_addr):
            result["Services"] = shown
    if known.from_managers and call.version >= _STATUS_SINCE:
        result |= await _status(call, network.id)
    return answer(result)


async def _own_peer(call: Call, address: str) -> list[Json]:
    """Return this node's entry in ``Peers``, or none while a restarted daemon has no gossip yet."""
    try:
        gossip = await call.daemon.local.GossipStatus(local_pb2.GossipStatusRequest())
    except RefusedError as error:
        if error.reason == "FAILED_PRECONDITION":
            return []
        raise
    return [{"Name": gossip.self_name, "IP": address}]


async def _status(call: Call, network_id: str) -> Json:
    """Return the ``Status`` field of a network, which counts its addresses in the whole swarm."""
    request = networks_pb2.GetAddressUsageRequest(network_id=network_id)
    response = await call.daemon.network_status.GetAddressUsage(request)
    subnets = {}
    for usage in response.subnets:
        subnets[usage.subnet] = {"IPsInUse": usage.in_use, "DynamicIPsAvailable": usage.available}
    return {"Status": {"IPAM": {"Subnets": subnets}}}


async def _local_part(call: Call, network: objects_pb2.Network) -> Json:
    """Return the engine's details of a node-local network, if it exists on this host."""
    try:
        async with call.engine.optional():
            details = await _engine_network(call, network.spec.annotations.name) or {}
    except EngineDownError:
        if not is_about_swarm(call):
            raise
        return {}
    return {key: details[key] for key in ("IPAM", "Containers", "Options") if key in details}


async def _engine_network(call: Call, text: str) -> Json | None:
    if await call.engine.is_absent():
        return None
    status, _, data = await call.engine.forward("GET", f"/networks/{quote(text, safe='')}", None)
    return json.loads(data) if status == 200 else None


async def create(call: Call) -> Response:
    body = await call.body()
    values = fields(body)
    is_ours = values.get("driver") == "overlay" or values.get("scope") == "swarm"
    if values.get("configonly") or not is_ours:
        labels = values.get("labels")
        if isinstance(labels, dict) and any(
            is_policy_label(key, str(value)) for key, value in labels.items()
        ):
            raise RefusedError(400, "only overlay networks can have a policy: use --driver overlay")
        translate_network(await call.gap(), body)
        if isinstance(name := values.get("name"), str):
            await _check_local_name(call, name)
        if not has_automatic_ipv6(body):
            return await create_on_engine(call, body)
        async with CHOOSING:
            await choose_ipv6_subnet(call, body)
            return await create_on_engine(call, body)
    if values.get("scope") == "local":
        raise RefusedError(403, "cannot downgrade network scope for overlay networks")
    info = await call.daemon.info()
    if info.node_id and not info.manager:
        raise RefusedError(403, MULTI_HOST_ON_WORKER)
    if values.get("enableipv4") is False:
        raise RefusedError(400, "IPv4 cannot be disabled in a swarm's network: omit --ipv4=false")
    request = control_pb2.CreateNetworkRequest(spec=network_spec(values))
    name = request.spec.annotations.name
    warnings = await _check_swarm_name(call, name)
    try:
        created = await call.daemon.control.CreateNetwork(request)
    except RefusedError as error:
        if error.code == 403:  # dockerd makes these checks before it calls the manager
            raise RefusedError(403, error.detail) from error
        raise
    warnings += warn_of_other_keys("NetworkCreate", body, _CREATE_KEYS)
    warnings += network_warnings(request.spec)
    warnings += await overlap_warnings(call, created.network)
    warnings += await encryption_warnings(call, created.network)
    if request.spec.attachable:
        warnings += await wait_for_nodes(call, created.network.id)
    return answer({"Id": created.network.id, "Warning": "; ".join(warnings)}, status=201)


async def _check_swarm_name(call: Call, name: str) -> list[str]:
    """Refuse a name that is taken, and return a warning if the engine's names are unknown."""
    if await call.daemon.networks.list(names=[name]):
        raise _name_is_taken(name)
    try:
        async with call.engine.optional():
            other = await _engine_network(call, name) if name else None
    except EngineDownError as error:
        return [f"a local network may have the same name, but {error}"]
    # The engine could not attach containers to a second network with the name of one of its own.
    if other and other["Name"] == name and other["Driver"] != ENGINE_DRIVER:
        raise _name_is_taken(name)
    return []


async def _check_local_name(call: Call, name: str) -> None:
    """Refuse the name of a swarm network, and wait until that of a removed one is free."""
    try:
        known = await known_networks(call, [name])
    except RefusedError:
        return  # The engine's own networks work without the daemon.
    if any(network.spec.annotations.name == name for network in known.networks):
        raise _name_is_taken(name)
    if any(
        network.spec.annotations.name == name
        for network in known.attachable
        if not is_node_local(network)
    ):
        raise RefusedError(409, name_is_taken(name))
    if known.from_managers and name and name.isascii():
        other = await _engine_network(call, name)
        if other and other.get("Name") == name and other["Driver"] == ENGINE_DRIVER:
            await wait_for_removal(call, name)


def _name_is_taken(name: object) -> RefusedError:
    return RefusedError(409, f"network with name {name} already exists")


async def prune(call: Call) -> Response:
    """Remove unused swarm networks and local networks.

    The request is not forwarded, because the engine would also prune its copies of swarm networks.
    """
    filters = call.filters(("label", "label!", "until"))
    until = network_filters.until(filters.get("until", ()))

    def is_selected(network: Json) -> bool:
        is_old = network_filters.created(network) <= until
        return is_old and network_filters.matches(network, filters)

    unused = await _engine_networks(call, {"dangling": ["true"]})  # may fail, so it comes first
    known = await known_networks(call)
    if known.outage is not None:  # the response has no field for a warning
        log.warning("networks.prune.only_local", reason=str(known.outage))
    deleted = []
    removable = known.networks if known.from_managers else []
    for network in removable:
        if network.spec.ingress or not is_selected(network_json(network)):
            continue
        try:
            request = control_pb2.RemoveNetworkRequest(network_id=network.id)
            await call.daemon.control.RemoveNetwork(request)
        except RefusedError as error:
            if error.reason not in {"FAILED_PRECONDITION", "NOT_FOUND"}:  # in use, or gone
                raise
        else:
            deleted.append(network.spec.annotations.name)
    if known.outage is not None or (await call.daemon.info()).node_id:
        # On Docker, the ingress network keeps this one in use.
        unused = [network for network in unused if network["Name"] != GATEWAY_BRIDGE]
    for other in _without_copies(unused, known.networks):
        if not other.get("ConfigOnly") and is_selected(other):
            status, _, _ = await call.engine.forward("DELETE", f"/networks/{other['Id']}", None)
            if status < 300:
                deleted.append(other["Name"])
    return answer({"NetworksDeleted": deleted or None})


async def remove(call: Call) -> Response:
    known = await known_networks(call, [call.name])
    found = await resolve_network(call, call.name, known)
    if known.outage is not None and (found is None or found.is_of_swarm):
        known = await known_networks(call, [call.name], is_required=True)
        found = await resolve_network(call, call.name, known)
    if found is None or found.stored is None or _is_left_to_engine(found, known):
        return await _ask_engine_about(call, found)
    if not known.from_managers and found.stored not in known.networks:
        raise RefusedError(404, f"network {call.name} not found: only a manager can remove it")
    await call.daemon.control.RemoveNetwork(control_pb2.RemoveNetworkRequest(network_id=found.id))
    return answer(status=204)


def _is_left_to_engine(found: ResolvedNetwork, known: KnownNetworks) -> bool:
    """Return whether a network is listed as the engine's, as node-local ones are on a worker."""
    return not found.is_overlay and (found.stored is None or not known.from_managers)


async def _ask_engine_about(call: Call, found: ResolvedNetwork | None) -> Response:
    if found is not None and found.in_engine and found.name != call.name:
        # For the engine, the ID of a copy could make the prefix ambiguous.
        call = replace(call, path=f"/networks/{found.in_engine['Id']}")
    return await _ask_engine(call)


async def _service_networks(call: Call, texts: Collection[str]) -> list[objects_pb2.Network]:
    """Return the stored networks that match the names or IDs, plus the predefined networks."""
    stored = await call.daemon.matching_networks(texts)
    if any(network.id.startswith(text) for network in PREDEFINED for text in texts):
        # A swarm migrated from Docker stores the predefined networks under different IDs.
        stored = [*stored, *await call.daemon.networks.list(names=_PREDEFINED_NAMES)]
        stored = list({network.id: network for network in stored}.values())
    names = {network.spec.annotations.name for network in stored}
    missing = [network for network in PREDEFINED if network.spec.annotations.name not in names]
    return [*stored, *map(codec.encode, missing)]


async def resolve_targets(call: Call, configs: Sequence[types_pb2.NetworkAttachmentConfig]) -> None:
    """Resolve the network references in a service spec to swarm network IDs, in place."""
    networks = await _service_networks(call, {config.target for config in configs})
    known = KnownNetworks(networks=networks, from_managers=True)
    for config in configs:
        found = await resolve_network(call, config.target, known)
        if found is not None and not found.is_of_swarm:
            # Clients know "host" and "bridge" by the engine's IDs.
            named = replace(known, networks=await _service_networks(call, [found.name]))
            found = await resolve_network(call, found.name, named)
        if found is not None and not found.is_of_swarm:
            raise RefusedError(
                403,
                f"The network {found.name} cannot be used with services. Only networks"
                " scoped to the swarm can be used, such as those created with the overlay"
                " driver.",
            )
        if found is None or found.stored is None:
            raise not_found("network", config.target)
        config.target = found.id


async def shown_ids(call: Call, ids: Iterable[str]) -> Mapping[str, str]:
    """Return a map from the engine's network IDs to the IDs shown to clients.

    The cached map is refreshed if it lacks any of ``ids``.
    """
    engine = call.engine
    if not engine.network_ids.keys() >= set(ids):
        shown = {}
        for network in await engine.get("/networks") or ():
            is_overlay = network["Driver"] == ENGINE_DRIVER
            shown[network["Id"]] = swarm_id(network) if is_overlay else network["Id"]
        engine.network_ids = shown
    return engine.network_ids


async def _ask_engine(call: Call, body: Json | None = None) -> Response:
    """Forward a request about a local network to the host's engine."""
    if call.name and (await call.engine.is_absent() or call.query.get("scope") == "swarm"):
        raise not_found("network", call.name)
    return await call.ask_engine(body)


async def _used_networks(call: Call, known: KnownNetworks) -> set[str]:
    """Return the IDs of the networks in use. Without the managers, only local endpoints count."""
    if not known.from_managers:
        endpoints = await call.daemon.local.ListEndpoints(local_pb2.ListEndpointsRequest())
        return {endpoint.network_id for endpoint in endpoints.local}
    tasks = await call.daemon.tasks.list()
    services = await call.daemon.services.list()
    running = types_pb2.TASK_STATE_RUNNING
    used: set[str] = set()
    for task in tasks:
        if task.desired_state <= running and task.status.state <= running:
            used.update(attachment.network.id for attachment in task.networks)
    for service in services:
        used.update(config.target for config in service.spec.task.networks)
        used.update(config.target for config in service.spec.networks)
    return used
