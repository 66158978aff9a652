"""Translates published ports, keeping each on the host addresses that the file names."""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import PortConfig, PortProtocol
from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarm.settings import addressing
from swarmctl.deploy.model import Project, Report
from swarmctl.deploy.specs import labels_of
from swarmctl.deploy.values import choice

_MAX_PORT: Final = 65535


def published_ports(
    project: Project, service: Json, report: Report
) -> tuple[list[PortConfig], dict[str, str]]:
    """Return a service's ports, and the labels that restrict them to host addresses."""
    if not service.get("ports") or not _can_publish(project, service, report):
        return [], {}
    ports: dict[str, PortConfig] = {}
    addresses: dict[str, set[str]] = defaultdict(set)
    for entry in service["ports"]:
        port = PortConfig(
            name=entry.get("name"),
            protocol=choice(PortConfig, "protocol", entry.get("protocol"), "ports: the protocol"),
            target_port=entry["target"],
            published_port=_number(str(entry.get("published") or 0), report),
            publish_mode=_mode(entry.get("mode"), report),
        )
        key = port_key(port)
        if ports.setdefault(key, port) != port:
            report.refuse(f"ports has two different entries for {key}: give each its own number")
        addresses[key].add(entry.get("host_ip", ""))
    labels = {}
    for key, hosts in addresses.items():
        if "" not in hosts:
            labels[f"{addressing.PUBLISH}.{key}"] = ", ".join(sorted(hosts))
    return [ports[key] for key in sorted(ports)], labels


def port_key(port: PortConfig) -> str:
    """Return ``NUMBER/PROTOCOL``, by which labels refer to a port."""
    return f"{port.published_port or port.target_port}/{protocol_of(port)}"


def protocol_of(port: PortConfig) -> str:
    return PortProtocol.Name(port.protocol).removeprefix("PORT_PROTOCOL_").lower()


def describe_ports(spec: ServiceSpec) -> list[str]:
    """Return a line for each port that a service publishes."""
    settings = addressing.parse_lenient(labels_of(spec))
    lines = []
    for port in spec.endpoint.ports:
        published = port.published_port
        prefixes = settings.prefixes_of(published or port.target_port, protocol_of(port))
        hosts = ", ".join(map(addressing.show_prefix, prefixes)) or "all addresses"
        target = f"{port.target_port}/{protocol_of(port)}"
        lines.append(f"publishes {target} as {published or 'a free port'} on {hosts}")
    return lines


def _mode(text: str | None, report: Report) -> Any:
    """Convert a port's mode. Compose accepts any, so an unknown one gets only a warning."""
    try:
        return choice(PortConfig, "publish_mode", text, "ports: the mode")
    except InvalidArgumentError as error:
        report.warn(f"{error}, so the default is used")
        return None


def _can_publish(project: Project, service: Json, report: Report) -> bool:
    if service.get("network_mode") == "host":
        report.warn("ports is ignored, as under Compose: the service uses the host's network")
        return False
    networks = [project.config["networks"][key] for key in service.get("networks", ())]
    if networks and all(network.get("internal") for network in networks):
        report.warn("ports is ignored, as under Compose: all its networks are internal")
        return False
    return True


def _number(published: str, report: Report) -> int:
    first, _, last = published.partition("-")
    if not first.isdecimal() or int(first) > _MAX_PORT:
        raise InvalidArgumentError(f"ports: {published!r} is not a port number")
    if last:
        report.warn(
            f"ports: only {first} of the range {published} is used, by all replicas: send their"
            " clients to that port"
        )
    return int(first)
