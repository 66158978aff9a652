"""Standalone containers on overlay networks, which are connected again after a migration or an undo."""

from __future__ import annotations

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from swarm.api.overswarm.v1 import local_pb2
from swarm.docker.client import EngineError
from swarm.errors import DeadlineError, HostError
from swarm.files import read_json
from swarmctl.migrate.host import Host
from swarmctl.migrate.inventory import TASK_LABEL
from swarmctl.migrate.journal import Record

CONNECT_TIMEOUT: Final = 60.0
"""Seconds for a network to become known to the engine, and for the managers to free a fixed address."""

POLL_SECONDS: Final = 0.1
NOT_FOUND: Final = 404
_SETTINGS: Final = ("IPAMConfig", "Aliases", "Links", "DriverOpts", "GwPriority")
_OVERLAY_DRIVERS: Final = frozenset({"overlay", "overswarm"})


def remember(host: Host, record: Record) -> None:
    """Add the connections of running and stopped containers to the record."""
    networks = host.docker.call("GET", "/networks")
    others = {each["Name"] for each in networks if each["Driver"] not in _OVERLAY_DRIVERS}
    found = {(each["Container"], each["Network"]): each for each in record.attached}
    for container in host.docker.containers(stopped=True):
        if TASK_LABEL in (container["Config"]["Labels"] or {}):
            continue
        name = container["Name"].lstrip("/")
        for network, endpoint in (container["NetworkSettings"]["Networks"] or {}).items():
            if network in others or network == "default":
                continue
            settings = {key: endpoint.get(key) for key in _SETTINGS}
            if _is_dynamic(host, container["Id"], network):
                settings["IPAMConfig"] = None
            found[name, network] = {
                "Network": network,
                "Container": name,
                "EndpointConfig": settings,
                "NetworkID": endpoint["NetworkID"],
                "Addresses": list(
                    filter(None, map(endpoint.get, ("IPAddress", "GlobalIPv6Address")))
                ),
            }
    record.attached = list(found.values())


def reconnect(host: Host, record: Record) -> None:
    """Connect the recorded containers again, with their aliases and, if possible, their addresses.

    Those that fail stay in the record, for the next run.
    """
    by_network = defaultdict(list)
    for each in record.attached:
        by_network[each["Network"]].append(each)

    def connect_all(connections: list[dict[str, Any]]) -> list[dict[str, Any]]:
        failed = []
        for each in connections:
            try:
                connect = partial(_connect, host, each, is_ours=not record.undoing)
                host.wait(connect, timeout=min(CONNECT_TIMEOUT, host.timeout), pause=POLL_SECONDS)
            except DeadlineError as error:
                host.progress.warn(
                    f"cannot connect {each['Container']} to {each['Network']}: {error}"
                )
                failed.append(each)
        return failed

    with ThreadPoolExecutor(8) as pool:
        failures = list(pool.map(connect_all, by_network.values()))
    record.attached = [each for failed in failures for each in failed]
    host.journal.save(record)


def _is_dynamic(host: Host, container_id: str, network: str) -> bool:
    """In swarm mode, Docker's API shows an address that the managers chose like one from ``--ip``."""
    try:
        saved = read_json(host.journal.root / "containers" / container_id / "config.v2.json")
        return bool(saved["NetworkSettings"]["Networks"][network]["IPAMOperational"])
    except (HostError, LookupError, TypeError):
        return False


def _connect(host: Host, connection: dict[str, Any], *, is_ours: bool) -> str:
    docker, network, name = host.docker, connection["Network"], connection["Container"]
    settings = connection["EndpointConfig"]
    try:
        container = docker.call("GET", f"/containers/{name}/json")
    except EngineError as error:
        if error.code != NOT_FOUND:
            raise
        return ""
    if endpoint := (container["NetworkSettings"]["Networks"] or {}).get(network):
        has_aliases = set(settings["Aliases"] or ()) <= set(endpoint.get("Aliases") or ())
        is_current = endpoint["NetworkID"] != connection.get("NetworkID")
        if endpoint["EndpointID"] and has_aliases and is_current:
            return ""
        docker.disconnect(name, network)
    if is_ours and container["State"]["Running"]:
        if all(each["Name"] != network for each in docker.call("GET", "/networks")):
            return f"the network {network}"
        if addresses := connection.get("Addresses"):
            host.daemon.local.PreferAddresses(
                local_pb2.PreferAddressesRequest(
                    network_id=connection["NetworkID"], addresses=addresses
                )
            )
    docker.call(
        "POST", f"/networks/{network}/connect", {"Container": name, "EndpointConfig": settings}
    )
    return ""
