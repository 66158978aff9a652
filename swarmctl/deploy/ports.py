"""Translates published ports, keeping each on the host addresses that the file names."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarm.settings import addressing
from swarmctl.deploy.model import Project, Report
from swarmctl.deploy.values import present

_MAX_PORT: Final = 65535


def published_ports(
    project: Project, service: Json, report: Report
) -> tuple[list[Json], dict[str, str]]:
    """Return a service's ``Ports``, and the labels that restrict them to host addresses."""
    if not service.get("ports") or not _can_publish(project, service, report):
        return [], {}
    ports: dict[str, Json] = {}
    addresses: dict[str, set[str]] = defaultdict(set)
    for entry in service["ports"]:
        port = present(
            Name=entry.get("name"),
            Protocol=entry.get("protocol", "tcp").lower(),
            TargetPort=entry["target"],
            PublishedPort=_number(str(entry.get("published") or 0), report),
            PublishMode=entry.get("mode", "ingress"),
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


def port_key(port: Json) -> str:
    """Return ``NUMBER/PROTOCOL``, by which labels refer to a port."""
    return f"{port.get('PublishedPort') or port['TargetPort']}/{port['Protocol']}"


def describe_ports(spec: Json) -> list[str]:
    """Return a line for each port that a service publishes."""
    settings = addressing.parse_lenient(spec["Labels"])
    lines = []
    for port in spec["EndpointSpec"].get("Ports", ()):
        published = port.get("PublishedPort")
        prefixes = settings.prefixes_of(published or port["TargetPort"], port["Protocol"])
        hosts = ", ".join(map(addressing.show_prefix, prefixes)) or "all addresses"
        target = f"{port['TargetPort']}/{port['Protocol']}"
        lines.append(f"publishes {target} as {published or 'a free port'} on {hosts}")
    return lines


def _can_publish(project: Project, service: Json, report: Report) -> bool:
    if service.get("network_mode") == "host":
        report.warn("ports is ignored, as under Compose: the service uses the host's network")
        return False
    networks = [project.config["networks"][key] for key in service.get("networks", ())]
    if networks and all(network.get("internal") for network in networks):
        report.warn("ports is ignored, as under Compose: all its networks are internal")
        return False
    return True


def _number(published: str, report: Report) -> int | None:
    first, _, last = published.partition("-")
    if not first.isdecimal() or int(first) > _MAX_PORT:
        raise InvalidArgumentError(f"ports: {published!r} is not a port number")
    if last:
        report.warn(f"ports: only {first} of the range {published} is used, by all replicas")
    return int(first) or None
