"""Refuses new ports that more clients could reach as a service than under Compose on this host."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import PUBLISH_MODE_HOST, PortConfig
from swarm.docker.convert import Json
from swarm.errors import NotFoundError, SwarmError
from swarm.settings import addressing, allowlists
from swarm.util.ip import IPNetwork
from swarmctl.cli.api import Api
from swarmctl.cli.host_calls import call_host
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.ports import port_key, protocol_of
from swarmctl.deploy.specs import labels_of
from swarmctl.exposure.ports import OpenPort, advice

MAX_REFUSALS: Final = 20
"""Number of a service's ports that get an error each. The rest are counted."""


def check_exposure(
    project: Project, stack: Stack, cluster: ClusterState, host: str | None = None
) -> None:
    """Add an error to the stack's report for each new port that was private under Compose."""
    published = set()
    for deployed in cluster.stack_services(stack.name).values():
        spec = deployed.spec
        published |= {port_key(port) for port in spec.endpoint.ports if not _is_local(spec, port)}
    ports = [(item, port) for item, port in _open_ports(stack) if port_key(port) not in published]
    if not ports:
        return
    networks = cluster.networks.values()
    answer = call_host(
        host,
        "exposure",
        ports=[_describe(project, service, port) for service, port in ports],
        has_ipv6=any(item.spec.ingress and item.spec.ipv6_enabled for item in networks),
        # Compatibility with 0.13: its servers need these two.
        engine_socket=cluster.engine_socket,
        node_count=len(cluster.nodes),
    )
    verdicts = answer.get("verdicts") or [
        f"may be private under Compose, but the host's settings cannot be read ({answer['error']}):"
        f" {advice(port_key(port))}"
        for _, port in ports
    ]
    counts: Counter[str] = Counter()
    for (service, port), text in zip(ports, verdicts, strict=True):
        if text:
            counts[service.key] += 1
            if counts[service.key] <= MAX_REFUSALS:
                stack.report.refuse(f"service {service.key}: port {port_key(port)} {text}")
    for key, count in counts.items():
        if count > MAX_REFUSALS:
            stack.report.refuse(
                f"service {key}: {count - MAX_REFUSALS} more of its ports are refused: the labels"
                f" {addressing.PUBLISH} and {allowlists.CLIENTS} cover all of its ports"
            )


def ask_daemon(host: str | None, **question: Any) -> Json:
    """Return the daemon's ``verdicts`` on some ports, or the ``error`` that has prevented them."""
    try:
        return dict(Api(host).call("POST", "/exposure", question))
    except NotFoundError:  # Compatibility with 0.13: its daemons lack the route.
        return {"error": "the daemon is older than this command"}
    except SwarmError as error:
        return {"error": str(error)}


def _prefixes(spec: ServiceSpec, port: PortConfig) -> tuple[IPNetwork, ...]:
    settings = addressing.parse_lenient(labels_of(spec))
    return settings.prefixes_of(port.published_port or port.target_port, protocol_of(port))


def _is_local(spec: ServiceSpec, port: PortConfig) -> bool:
    prefixes = _prefixes(spec, port)
    return bool(prefixes) and all(prefix.is_loopback for prefix in prefixes)


def _open_ports(stack: Stack) -> Iterator[tuple[StackService, PortConfig]]:
    """Yield the ports that have no allowlist, and are not restricted to loopback."""
    for service in stack.services.values():
        labels = labels_of(service.spec)
        for port in service.spec.endpoint.ports:
            key = port.published_port or port.target_port, protocol_of(port)
            if not _is_local(service.spec, port) and not allowlists.key_of(labels, *key):
                yield service, port


def _describe(project: Project, service: StackService, port: PortConfig) -> Json:
    key = port_key(port)
    suffixes = (f".{key}", f".{key.partition('/')[0]}", "")
    labels = labels_of(service.spec)
    definition = project.services[service.key]
    fields = OpenPort(
        key=key,
        published=port.published_port,
        target=port.target_port,
        protocol=protocol_of(port),
        is_host_mode=port.publish_mode == PUBLISH_MODE_HOST,
        has_address=any(addressing.PUBLISH + suffix in labels for suffix in suffixes),
        network_mode=definition.get("network_mode", ""),
        networks=[project.config["networks"][name] for name in definition.get("networks", ())],
        prefixes=list(map(str, _prefixes(service.spec, port))),
    )._asdict()
    if not fields["prefixes"]:  # Compatibility with 0.13: its servers lack the field.
        del fields["prefixes"]
    return fields
