"""Reads what exists in the cluster and in this node's engine before a deployment."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from swarm.api.docker.swarmkit import control_pb2
from swarm.api.docker.swarmkit.objects_pb2 import Config, Secret, Service
from swarm.client import Client
from swarm.docker.convert import Json
from swarm.errors import NotFoundError
from swarm.reports.facts import InventoryQuestion, Question
from swarm.reports.rollout import RolloutReport
from swarm.settings.policy import STACK_LABEL
from swarmctl.cli.api import Api, path
from swarmctl.cli.services.rollouts import read_rollout
from swarmctl.deploy.model import ClusterState, Container, FileName, Project, TaskCounts
from swarmctl.deploy.specs import stack_of
from swarmctl.diagnose.nodes import Nodes

MAX_CHECKED_PORTS: Final = 10_000
"""Number of ports that nodes are asked about, so that the question is not too large to relay."""

_MAX_PORT: Final = 65535
_BATCH: Final = 1000
"""Number of IDs that managers accept in one request."""


def read_state(api: Api, client: Client, stack: str) -> ClusterState:
    """Return the state that decides a stack's plan. Raises SwarmError on a worker."""
    cluster = client.cluster()
    homes: dict[str, set[str]] = {}
    home_slots: dict[str, dict[int, str]] = {}
    for home in cluster.slot_homes:
        if home.node_id:
            homes.setdefault(home.service, set()).add(home.node_id)
            home_slots.setdefault(home.service, {})[home.slot] = home.node_id
    control = client.control
    networks = control.ListNetworks(control_pb2.ListNetworksRequest()).networks
    services = control.ListServices(control_pb2.ListServicesRequest()).services
    own = [service for service in services if stack_of(service.spec) == stack]
    filters = control_pb2.ListTasksRequest.Filters(labels={STACK_LABEL: stack}, as_docker=True)
    visible_networks, volumes, containers = api.get(
        path("networks"), path("volumes"), path("containers", "json", all=1)
    )
    standalone = []
    for container in map(_container, containers):
        if "com.docker.swarm.task.id" not in container.labels:
            standalone.append(container)
    return ClusterState(
        id=cluster.id,
        node_id=client.info().node_id,
        nodes={node.id: node for node in client.nodes()},
        services={service.spec.annotations.name: service for service in services},
        counts=_counts(client, own),
        rollouts=_rollouts(api, own),
        tasks=control.ListTasks(control_pb2.ListTasksRequest(filters=filters)).tasks,
        homes=homes,
        home_slots=home_slots,
        networks={network.spec.annotations.name: network for network in networks},
        files=_files(client),
        local_networks=[item["Name"] for item in visible_networks if item["Scope"] == "local"],
        volumes={item["Name"]: item.get("Labels") or {} for item in volumes.get("Volumes") or ()},
        containers=standalone,
    )


def with_inventories(cluster: ClusterState, client: Client, project: Project) -> ClusterState:
    """Ask all nodes about a project's volumes and ports, and add their answers to a state."""
    volumes = tuple(volume["name"] for volume in project.config.get("volumes", {}).values())
    ports = set()
    for service in project.services.values():
        for port in service.get("ports", ()):
            number = str(port.get("published", "")).partition("-")[0]
            if number.isdecimal() and int(number) <= _MAX_PORT:
                ports.add(int(number))
    return ask_nodes(cluster, client, volumes, ports)


def ask_nodes(
    cluster: ClusterState, client: Client, volumes: tuple[str, ...], ports: Collection[int]
) -> ClusterState:
    """Ask all nodes which of some volumes and ports they have, and add their answers to a state."""
    if not volumes and not ports:
        return cluster
    question = InventoryQuestion(volumes=volumes, ports=tuple(sorted(ports)[:MAX_CHECKED_PORTS]))
    inventories = {}
    for answer in Nodes(client).ask(Question(inventory=question)):
        if answer.facts.inventory is not None:
            inventories[answer.node_id] = answer.facts.inventory
    return replace(
        cluster,
        inventories=inventories,
        unasked=frozenset(cluster.nodes.keys() - inventories.keys()),
    )


def _counts(client: Client, services: list[Service]) -> dict[str, TaskCounts]:
    names = {service.id: service.spec.annotations.name for service in services}
    ids = list(names)
    counts = {}
    for start in range(0, len(ids), _BATCH):
        request = control_pb2.ListServiceStatusesRequest(services=ids[start : start + _BATCH])
        for status in client.control.ListServiceStatuses(request).statuses:
            numbers = TaskCounts(status.running_tasks, status.desired_tasks, status.completed_tasks)
            counts[names[status.service_id]] = numbers
    return counts


def _rollouts(api: Api, services: list[Service]) -> dict[str, RolloutReport]:
    reports = {}
    for service in services:
        with contextlib.suppress(NotFoundError):  # it has just been removed
            reports[service.spec.annotations.name] = read_rollout(api, service.id)
    return reports


def _files(client: Client) -> dict[FileName, Secret | Config]:
    files: dict[FileName, Secret | Config] = {}
    for secret in client.control.ListSecrets(control_pb2.ListSecretsRequest()).secrets:
        files[FileName("secret", secret.spec.annotations.name)] = secret
    for config in client.control.ListConfigs(control_pb2.ListConfigsRequest()).configs:
        files[FileName("config", config.spec.annotations.name)] = config
    return files


def _container(summary: Json) -> Container:
    mounts = summary.get("Mounts") or ()
    return Container(
        name=summary["Names"][0].removeprefix("/"),
        labels=summary.get("Labels") or {},
        is_running=summary["State"] in {"running", "paused", "restarting"},
        written=[mount.get("Name") or mount.get("Source") for mount in mounts if mount.get("RW")],
    )
