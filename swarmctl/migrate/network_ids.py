"""Handles standalone containers that refer to a swarm network by its ID, or a prefix of it.

The engine's copy of one of our networks has the same name, but an ID of its own. The API can
reconnect a container, but cannot change its ``NetworkMode``, which must name an existing network.
So that is changed in the container's file while dockerd restarts.

Source: moby ``daemon/container_operations.go``, ``normalizeNetMode``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from swarm.contract import TASK_LABEL
from swarm.docker.containers import InspectedContainer, endpoints_of
from swarm.docker.network_copies import ENGINE_DRIVER
from swarm.reports.migration import Code
from swarm.util.files import read_json, write_json
from swarmctl.migrate.docker import Docker
from swarmctl.migrate.findings import Finding, Subject

_SWARM_ID: Final = re.compile(r"[0-9a-z]{25}")


def is_of_swarm(network: Mapping[str, Any]) -> bool:
    return network["Scope"] == "swarm" or network["Driver"] in {"overlay", ENGINE_DRIVER}


def name_of(
    reference: str, container: InspectedContainer, networks: Iterable[Mapping[str, Any]]
) -> str:
    """Return the name of the swarm network whose ID a container gives, or else ``reference``."""
    # A worker lists only the networks in use, but a stopped container remembers its own.
    names = {}
    for key, endpoint in endpoints_of(container).items():
        network_id = endpoint["NetworkID"]
        if _SWARM_ID.fullmatch(network_id) and not network_id.startswith(key):
            names[network_id] = key
    for network in networks:
        if network["Name"] == reference:
            return reference
        if is_of_swarm(network):
            names[network["Id"]] = network["Name"]
    matches = [name for network_id, name in names.items() if network_id.startswith(reference)]
    is_id = reference and len(matches) == 1 and reference not in names.values()
    return str(matches[0]) if is_id else reference


def modes_by_id(docker: Docker) -> dict[Subject, str]:
    """Map each container whose network mode is an ID to the network's name, or "" if unknown."""
    networks = docker.call("GET", "/networks")
    known = {network["Name"] for network in networks}
    modes = {}
    for container in docker.containers(stopped=True):
        mode = container["HostConfig"]["NetworkMode"]
        if TASK_LABEL in (container["Config"]["Labels"] or {}) or mode in known:
            continue
        if (name := name_of(mode, container, networks)) != mode:
            modes[Subject.of_container(container)] = name
        elif _SWARM_ID.fullmatch(mode):
            modes[Subject.of_container(container)] = ""
    return modes


def findings(docker: Docker, *, restarts_engine: bool) -> Iterator[Finding]:
    """Warn of the containers that the migration cannot change."""
    for container, network in modes_by_id(docker).items():
        if not (network and restarts_engine):
            problem = "it was created with a network's ID, and will lose that network"
            advice = f"create it again with --network {network or 'NAME'}"
            yield container.warning(Code.NETWORK_ID, problem, advice)


def write_modes(root: Path, modes: Mapping[str, str]) -> None:
    """Set the network modes of containers, by container ID, in Docker's data directory."""
    for container_id, name in modes.items():
        path = root / "containers" / container_id / "hostconfig.json"
        settings = read_json(path)
        if settings is not None and settings["NetworkMode"] != name:
            write_json(path, settings | {"NetworkMode": name}, durable=True)
