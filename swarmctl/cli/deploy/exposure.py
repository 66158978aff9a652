"""Warns of ports that more clients can reach after a deployment than under Compose on this host.

A port whose file names its addresses or its clients gets no warning for what that decides.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit.types_pb2 import PUBLISH_MODE_HOST, PortConfig
from swarm.docker.convert import Json
from swarm.settings import addressing, allowlists
from swarm.ssh.address import is_remote
from swarm.ssh.session import session_of
from swarmctl.cli.host_calls import call_host
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.ports import port_key, protocol_of
from swarmctl.deploy.specs import labels_of

MAX_WARNINGS: Final = 20
"""Number of a service's ports that get a warning each. The rest are counted."""


class OpenPort(NamedTuple):
    """A port without an allowlist, in the form that :mod:`.host_exposure` judges.

    Attributes:
        key: the port's name in labels, such as ``8080/tcp``.
        published: its number on the host, or 0 for any.
        target: its number in the container.
        protocol: its protocol's name.
        is_host_mode: whether it bypasses the routing mesh.
        has_address: whether a label says on which addresses it is published.
        network_mode: the service's setting in the Compose file.
        networks: the definitions of the service's networks in the Compose file.
    """

    key: str
    published: int
    target: int
    protocol: str
    is_host_mode: bool
    has_address: bool
    network_mode: str
    networks: Sequence[Json]


def warn_of_exposure(
    project: Project,
    stack: Stack,
    cluster: ClusterState,
    engine_socket: str,
    host: str | None = None,
) -> None:
    """Add a warning to the stack's report for each port that may become more open."""
    ports = list(_open_ports(stack))
    deployed = cluster.stack_services(stack.name).values()
    published = {port_key(port) for item in deployed for port in item.spec.endpoint.ports}
    new = {port_key(port) for _, port in ports} - published
    if not ports or not (new or _is_root(host)):  # Only root can read the firewall.
        return
    networks = cluster.networks.values()
    answer = call_host(
        host,
        "exposure",
        engine_socket=engine_socket,
        ports=[_describe(project, service, port)._asdict() for service, port in ports],
        has_ipv6=any(item.spec.ingress and item.spec.ipv6_enabled for item in networks),
        node_count=len(cluster.nodes),
    )
    if error := answer.get("error"):
        if new:
            how = "with a login as root" if is_remote(host) else "as root"
            cause = f" ({error})" if _is_root(host) else ""
            stack.report.warn(
                f"other hosts can reach port {', '.join(sorted(new))}. To see whether the host"
                f" kept it private under Compose, run 'swarm deploy --dry-run' {how}{cause}"
            )
        return
    counts: Counter[str] = Counter()
    for (service, port), text in zip(ports, answer["verdicts"], strict=True):
        if text:
            counts[service.key] += 1
            if counts[service.key] <= MAX_WARNINGS:
                stack.report.warn(f"service {service.key}: port {port_key(port)} {text}")
    for key, count in counts.items():
        if count > MAX_WARNINGS:
            stack.report.warn(
                f"service {key}: {count - MAX_WARNINGS} more of its ports may become more open: the"
                f" labels {addressing.PUBLISH} and {allowlists.CLIENTS} cover all of its ports"
            )


def _is_root(host: str | None) -> bool:
    session = session_of(host)
    return session.user == "root" if session else os.geteuid() == 0


def _open_ports(stack: Stack) -> Iterator[tuple[StackService, PortConfig]]:
    """Yield the ports that have no allowlist, and are not restricted to loopback."""
    for service in stack.services.values():
        labels = labels_of(service.spec)
        for port in service.spec.endpoint.ports:
            key = port.published_port or port.target_port, protocol_of(port)
            prefixes = addressing.parse_lenient(labels).prefixes_of(*key)
            is_local = prefixes and all(prefix.is_loopback for prefix in prefixes)
            if not is_local and not allowlists.key_of(labels, *key):
                yield service, port


def _describe(project: Project, service: StackService, port: PortConfig) -> OpenPort:
    key = port_key(port)
    suffixes = (f".{key}", f".{key.partition('/')[0]}", "")
    labels = labels_of(service.spec)
    definition = project.services[service.key]
    return OpenPort(
        key=key,
        published=port.published_port,
        target=port.target_port,
        protocol=protocol_of(port),
        is_host_mode=port.publish_mode == PUBLISH_MODE_HOST,
        has_address=any(addressing.PUBLISH + suffix in labels for suffix in suffixes),
        network_mode=definition.get("network_mode", ""),
        networks=[project.config["networks"][name] for name in definition.get("networks", ())],
    )
