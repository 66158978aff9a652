"""Reconnects standalone containers to their networks after a migration or an undo."""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import DERIVED_MAC_OPTION, TASK_LABEL
from swarm.docker.client import EngineError
from swarm.docker.containers import EndpointJson, InspectedContainer, endpoints_of
from swarm.errors import DeadlineError, HostError
from swarm.util.files import read_json
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.host import Host
from swarmctl.migrate.journal import Record
from swarmctl.migrate.network_ids import is_of_swarm, name_of

CONNECT_TIMEOUT: Final = 60.0
"""Timeout for reconnecting a container, in seconds.

The network must first appear in the engine, and the managers may have to release a fixed address.
"""

POLL_SECONDS: Final = 0.1
NOT_FOUND: Final = 404
_SETTINGS: Final = ("IPAMConfig", "Aliases", "Links", "DriverOpts", "GwPriority")


def dropped_on_leave(docker: Docker) -> set[str]:
    """Return the local networks from which ``docker swarm leave`` disconnects all containers.

    Docker assumes that every attachable network belongs to the swarm, but Compose 1 also makes its
    bridge networks attachable.
    """
    names = set()
    for network in docker.call("GET", "/networks"):
        if network["Attachable"] and not is_of_swarm(network):
            names.add(network["Name"])
    return names


def remember(host: Host, record: Record) -> None:
    """Record the network connections of standalone containers, so that they can be restored."""
    networks = host.docker.call("GET", "/networks")
    others = {network["Name"] for network in networks if not is_of_swarm(network)}
    overlays = {network["Name"] for network in networks if network["Driver"] == "overlay"}
    node_local = {network["Name"] for network in networks if network["Scope"] == "swarm"} - overlays
    dropped = dropped_on_leave(host.docker)
    connections = {(saved["Container"], saved["Network"]): saved for saved in record.attached}
    for container in host.docker.containers(stopped=True):
        if TASK_LABEL in (container["Config"]["Labels"] or {}):
            continue
        name = container["Name"].lstrip("/")
        endpoints = endpoints_of(container)
        names = {key: name_of(key, container, networks) for key in endpoints}
        for reference, network in names.items():
            endpoint = endpoints.get(network, endpoints[reference])
            is_dropped = network in dropped and container["State"]["Running"]
            if (network in others and not is_dropped) or network == "default":
                continue
            settings = {key: endpoint.get(key) for key in _SETTINGS}
            if _is_dynamic(host, container["Id"], network):
                settings["IPAMConfig"] = None
            if network in overlays and endpoint["IPAddress"]:
                _keep_mac(settings, endpoint)
            addresses = [endpoint.get("IPAddress"), endpoint.get("GlobalIPv6Address")]
            connections[name, network] = {
                "Network": network,
                "Container": name,
                "EndpointConfig": settings,
                "NetworkID": endpoint["NetworkID"],
                "IDs": [key for key in names if names[key] == network != key],
                "IsLocal": is_dropped,
                "EngineAllocates": network in node_local,
                "Addresses": [address for address in addresses if address],
            }
    record.attached = list(connections.values())


def reconnect(host: Host, record: Record) -> None:
    """Reconnect the recorded containers with their aliases and, if possible, their addresses.

    Connections that fail stay in the record and are retried by the next run.
    """
    by_network = defaultdict(list)
    for connection in sorted(record.attached, key=_address_order):
        by_network[connection["Network"]].append(connection)

    def connect_all(connections: list[dict[str, Any]]) -> list[dict[str, Any]]:
        failed = []
        for connection in connections:
            try:
                connect = partial(_connect, host, connection, is_ours=not record.undoing)
                host.wait(connect, timeout=min(CONNECT_TIMEOUT, host.timeout), pause=POLL_SECONDS)
            except DeadlineError as error:
                host.progress.warn(
                    f"cannot connect {connection['Container']} to {connection['Network']}: {error}"
                )
                failed.append(connection)
        return failed

    with ThreadPoolExecutor(8) as pool:
        failures = list(pool.map(connect_all, by_network.values()))
    record.attached = []
    for failed in failures:
        record.attached += failed
    host.journal.save(record)


def _keep_mac(settings: dict[str, Any], endpoint: EndpointJson) -> None:
    """Update endpoint settings so that the container keeps its MAC address.

    A MAC that Docker derived from the IP address is not pinned, because another container may get
    that IP address later.
    """
    derived = "02:42:" + ipaddress.ip_address(endpoint["IPAddress"]).packed.hex(":")
    if endpoint["MacAddress"] == derived:
        settings["DriverOpts"] = {**(settings["DriverOpts"] or {}), DERIVED_MAC_OPTION: "true"}
    else:
        settings["MacAddress"] = endpoint["MacAddress"]


def _address_order(connection: dict[str, Any]) -> list[int]:
    """Return a sort key that reconnects containers in the order of their addresses.

    Docker assigns the lowest free address of a local network, so this tends to preserve them.
    """
    return [int(ipaddress.ip_address(address)) for address in connection.get("Addresses", ())]


def _is_dynamic(host: Host, container_id: str, network: str) -> bool:
    """Return whether the managers chose a container's address, rather than ``--ip``.

    Docker's API does not distinguish the two, so this reads the container's configuration file.
    """
    try:
        saved = read_json(host.journal.root / "containers" / container_id / "config.v2.json")
        return bool(endpoints_of(saved)[network]["IPAMOperational"])
    except (HostError, LookupError, TypeError, AttributeError):
        return False


def _connect(host: Host, connection: dict[str, Any], *, is_ours: bool) -> str:
    """Try to reconnect a container. Return a description of what is pending, or "" when done."""
    docker = host.docker
    network = connection["Network"]
    name = connection["Container"]
    settings = connection["EndpointConfig"]
    is_local = connection.get("IsLocal", False)
    try:
        container: InspectedContainer = docker.call("GET", f"/containers/{name}/json")
    except EngineError as error:
        if error.code != NOT_FOUND:
            raise
        return ""
    endpoints = endpoints_of(container)
    for network_id in endpoints.keys() & connection.get("IDs", ()):
        docker.disconnect(name, network_id)
    if endpoint := endpoints.get(network):
        has_aliases = set(settings["Aliases"] or ()) <= set(endpoint.get("Aliases") or ())
        is_current = endpoint["NetworkID"] != connection.get("NetworkID")
        if is_local or (endpoint["EndpointID"] and has_aliases and is_current):
            return ""
        docker.disconnect(name, network)
    if is_ours and not is_local and container["State"]["Running"]:
        if all(known["Name"] != network for known in docker.call("GET", "/networks")):
            return f"the network {network}"
        addresses = connection.get("Addresses")
        if addresses and not connection.get("EngineAllocates"):
            host.daemon.local.PreferAddresses(
                local_pb2.PreferAddressesRequest(
                    network_id=connection["NetworkID"], addresses=addresses
                )
            )
    docker.call(
        "POST", f"/networks/{network}/connect", {"Container": name, "EndpointConfig": settings}
    )
    return ""
