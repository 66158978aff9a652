"""Reads what exists in the cluster and in this node's engine before a deployment."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final, NamedTuple

from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.docker.swarmkit.objects_pb2 import Config, Secret, Service
from swarm.api.overswarm.v1.diagnostics_pb2 import AskRequest
from swarm.client import Client
from swarm.docker.convert import Json
from swarm.errors import NotFoundError
from swarm.reports.facts import Facts, InventoryFacts, InventoryQuestion, Question
from swarm.reports.rollout import RolloutReport
from swarm.settings.policy import STACK_LABEL
from swarmctl.cli.api import Api, path
from swarmctl.cli.at_once import AtOnce
from swarmctl.cli.services.rollouts import read_rollout
from swarmctl.deploy.model import ClusterState, Container, FileName, Project, TaskCounts
from swarmctl.deploy.specs import stack_of
from swarmctl.diagnose.nodes import TIMEOUT

MAX_CHECKED_PORTS: Final = 10_000
"""Number of ports that nodes are asked about, so that the question is not too large to relay."""

_MAX_PORT: Final = 65535
_BATCH: Final = 1000
"""Number of IDs that managers accept in one request."""


def read_state(
    api: Api, client: Client, stack: str, question: InventoryQuestion | None = None
) -> ClusterState:
    """Return the state that decides a stack's plan. Raises SwarmError on a worker.

    It includes the answers of all nodes to ``question``, and takes two round trips.
    """
    control = client.control
    filters = control_pb2.ListTasksRequest.Filters(labels={STACK_LABEL: stack}, as_docker=True)
    with AtOnce() as calls:
        cluster = calls.add(client.cluster)
        info = calls.add(client.info)
        nodes = calls.add(client.nodes)
        services = calls.add(_read_services, api, client, stack)
        tasks = calls.add(control.ListTasks, control_pb2.ListTasksRequest(filters=filters))
        networks = calls.add(control.ListNetworks, control_pb2.ListNetworksRequest())
        secrets = calls.add(control.ListSecrets, control_pb2.ListSecretsRequest())
        configs = calls.add(control.ListConfigs, control_pb2.ListConfigsRequest())
        engine = calls.add(api.get, "/networks", "/volumes", path("containers", "json", all=1))
        inventories = calls.add(_ask_nodes, client, question)
    homes: dict[str, set[str]] = {}
    home_slots: dict[str, dict[int, str]] = {}
    for home in cluster.result().slot_homes:
        if home.node_id:
            homes.setdefault(home.service, set()).add(home.node_id)
            home_slots.setdefault(home.service, {})[home.slot] = home.node_id
    visible_networks, volumes, containers = engine.result()
    standalone = []
    for container in map(_container, containers):
        if "com.docker.swarm.task.id" not in container.labels:
            standalone.append(container)
    nodes_by_id = {node.id: node for node in nodes.result()}
    asked = nodes_by_id.keys() if question else set()
    return ClusterState(
        id=cluster.result().id,
        node_id=info.result().node_id,
        engine_socket=info.result().engine,
        nodes=nodes_by_id,
        services=services.result().by_name,
        counts=services.result().counts,
        rollouts=services.result().rollouts,
        tasks=tasks.result().tasks,
        homes=homes,
        with_replica_volumes={
            home.service for home in cluster.result().slot_homes if home.anonymous_paths
        },
        home_slots=home_slots,
        networks={item.spec.annotations.name: item for item in networks.result().networks},
        files=_files(secrets.result().secrets, configs.result().configs),
        local_networks=[item["Name"] for item in visible_networks if item["Scope"] == "local"],
        volumes={item["Name"]: item.get("Labels") or {} for item in volumes.get("Volumes") or ()},
        containers=standalone,
        inventories=inventories.result(),
        unasked=frozenset(asked - inventories.result().keys()),
    )


def question_about(project: Project, *, is_new: bool = False) -> InventoryQuestion | None:
    """Return the question about a project's volumes, ports and containers under Compose.

    A project with neither volumes nor ports needs one only if it has no release yet.
    """
    volumes = tuple(volume["name"] for volume in project.config.get("volumes", {}).values())
    ports = set()
    for service in project.services.values():
        for port in service.get("ports", ()):
            number = str(port.get("published", "")).partition("-")[0]
            if number.isdecimal() and int(number) <= _MAX_PORT:
                ports.add(int(number))
    if not (volumes or ports or is_new):
        return None
    checked = tuple(sorted(ports)[:MAX_CHECKED_PORTS])
    return InventoryQuestion(volumes=volumes, ports=checked, compose_project=project.name)


def _ask_nodes(client: Client, question: InventoryQuestion | None) -> dict[str, InventoryFacts]:
    if question is None:
        return {}
    request = AskRequest(question=codec.encode(Question(inventory=question)), timeout=TIMEOUT)
    inventories = {}
    for response in client.diagnostics.Ask(request):
        inventory = codec.decode(Facts, response.facts).inventory
        if inventory is not None:
            inventories[response.node_id] = inventory
    return inventories


class _Services(NamedTuple):
    """All services, and the counts and reports of one stack's."""

    by_name: dict[str, Service]
    counts: dict[str, TaskCounts]
    rollouts: dict[str, RolloutReport]


def _read_services(api: Api, client: Client, stack: str) -> _Services:
    services = client.control.ListServices(control_pb2.ListServicesRequest()).services
    by_name = {service.spec.annotations.name: service for service in services}
    own = {name: item for name, item in by_name.items() if stack_of(item.spec) == stack}
    with AtOnce() as calls:
        counts = calls.add(_counts, client, own.values())
        reports = {name: calls.add(read_rollout, api, item.id) for name, item in own.items()}
    rollouts = {}
    for name, report in reports.items():
        with contextlib.suppress(NotFoundError):  # it has just been removed
            rollouts[name] = report.result()
    return _Services(by_name, counts.result(), rollouts)


def _counts(client: Client, services: Iterable[Service]) -> dict[str, TaskCounts]:
    names = {service.id: service.spec.annotations.name for service in services}
    ids = list(names)
    counts = {}
    for start in range(0, len(ids), _BATCH):
        request = control_pb2.ListServiceStatusesRequest(services=ids[start : start + _BATCH])
        for status in client.control.ListServiceStatuses(request).statuses:
            numbers = TaskCounts(status.running_tasks, status.desired_tasks, status.completed_tasks)
            counts[names[status.service_id]] = numbers
    return counts


def _files(secrets: Iterable[Secret], configs: Iterable[Config]) -> dict[FileName, Secret | Config]:
    files: dict[FileName, Secret | Config] = {}
    for secret in secrets:
        files[FileName("secret", secret.spec.annotations.name)] = secret
    for config in configs:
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
