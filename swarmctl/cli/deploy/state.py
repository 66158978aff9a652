"""Reads what exists in the cluster and in this node's engine before a deployment."""

from __future__ import annotations

from swarm.api.docker.swarmkit import control_pb2
from swarm.client import Client
from swarm.docker.convert import to_json
from swarm.settings.policy import STACK_LABEL
from swarmctl.cli.api import Api, path
from swarmctl.deploy.files import KINDS
from swarmctl.deploy.model import ClusterState, FileName


def read_state(api: Api, client: Client, stack: str) -> ClusterState:
    """Return the state that decides a stack's plan. Raises SwarmError on a worker."""
    cluster = client.cluster()
    homes: dict[str, set[str]] = {}
    for home in cluster.slot_homes:
        if home.node_id:
            homes.setdefault(home.service, set()).add(home.node_id)
    networks = client.control.ListNetworks(control_pb2.ListNetworksRequest()).networks
    files = {}
    for kind in KINDS:
        for file in api.get(f"/{kind}s"):
            files[FileName(kind, file["Spec"]["Name"])] = file
    services, tasks, visible_networks, volumes, containers = api.get(
        path("services", status=1),
        path("tasks", filters={"label": [f"{STACK_LABEL}={stack}"]}),
        path("networks"),
        path("volumes"),
        path("containers", "json", all=1),
    )
    standalone = []
    for container in containers:
        if "com.docker.swarm.task.id" not in (container.get("Labels") or {}):
            standalone.append(container)
    return ClusterState(
        id=cluster.id,
        node_id=client.info().node_id,
        nodes={node.id: node for node in client.nodes()},
        services={service["Spec"]["Name"]: service for service in services},
        tasks=tasks,
        homes=homes,
        networks={network.spec.annotations.name: to_json(network) for network in networks},
        files=files,
        local_networks=[item["Name"] for item in visible_networks if item["Scope"] == "local"],
        volumes={volume["Name"]: volume for volume in volumes.get("Volumes") or ()},
        containers=standalone,
    )
