"""Flows, networks and services for tests of ``swarm flows`` and ``swarm policy suggest``."""

from __future__ import annotations

from swarm.api.docker.swarmkit.specs_pb2 import ContainerSpec
from swarm.model import (
    Annotations,
    IPAMConfig,
    IPAMOptions,
    Network,
    NetworkAttachmentConfig,
    NetworkSpec,
    Service,
    ServiceSpec,
    TaskSpec,
)
from swarm.reports.flows import FlowFacts, FlowKey
from swarm.settings.policy import MODE, STACK_LABEL


def flow(
    text: str, connections: int = 1, *, first: int = 1, last: int = 1, network: str = "blue"
) -> FlowFacts:
    """Return the flow ``CLIENT SERVER PORT/PROTOCOL VERDICT``.

    Ends other than services are ``KIND=NAME``. Times are seconds.
    """
    client, server, ports, verdict = text.split()
    client_kind, _, client = client.rpartition("=")
    server_kind, _, server = server.rpartition("=")
    port, _, protocol = ports.rpartition("/")
    key = FlowKey(
        network_id="" if server_kind == "outside" else network,
        client_kind=client_kind or "service",
        client=client,
        server_kind=server_kind or "service",
        server=server,
        protocol=protocol,
        port=int(port or 0),
        verdict=verdict,
    )
    return FlowFacts(
        key=key, connections=connections, first_seen=first * 10**9, last_seen=last * 10**9
    )


def network(name: str) -> Network:
    spec = NetworkSpec(annotations=Annotations(name=name, labels={MODE: "audit"}))
    return Network(
        id=name, spec=spec, ipam=IPAMOptions(configs=(IPAMConfig(subnet="10.0.1.0/24"),))
    )


def service(
    name: str,
    labels: dict[str, str] | None = None,
    networks: tuple[str, ...] = ("blue",),
    *,
    container_labels: dict[str, str] | None = None,
) -> Service:
    """Return a service; a name such as ``shop_web`` puts it into a stack."""
    stack = {STACK_LABEL: name.partition("_")[0]} if "_" in name else {}
    task = TaskSpec(
        container=ContainerSpec(labels=container_labels).SerializeToString(),
        networks=tuple(NetworkAttachmentConfig(target=each) for each in networks),
    )
    annotations = Annotations(name=name, labels=stack | (labels or {}))
    return Service(id=name, spec=ServiceSpec(annotations=annotations, task=task))
