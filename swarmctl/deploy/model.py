"""The inputs and the result of translating a Compose project."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.docker.swarmkit.objects_pb2 import Config, Network, Secret, Service, Task
from swarm.api.docker.swarmkit.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from swarm.docker.convert import Json
from swarm.model import Node
from swarm.reports.facts import InventoryFacts
from swarm.reports.rollout import RolloutReport
from swarm.settings.compose import FIRST_NODE
from swarm.settings.kept_restrictions import Occasion
from swarm.settings.policy import STACK_LABEL
from swarmctl.deploy.pins import pinned_node
from swarmctl.deploy.specs import may_run_on, stack_of
from swarmctl.deploy.trees import Owner
from swarmctl.text import listed

IMAGE_LABEL: Final = "com.docker.stack.image"
"""Label of a service that holds its image as the file names it, without a pinned digest."""

_SERVICE_NAME: Final = re.compile(r"[\w-]{1,62}[a-zA-Z0-9]", re.ASCII)
_NETWORK_NAME: Final = re.compile(r"[a-zA-Z0-9]([\w-]{0,61}[a-zA-Z0-9])?", re.ASCII)
_WRITING: Final = (types_pb2.TASK_STATE_STARTING, types_pb2.TASK_STATE_RUNNING)

FileSpec: TypeAlias = SecretSpec | ConfigSpec


class FileName(NamedTuple):
    """Identifies a secret or config; ``kind`` is ``secret`` or ``config``."""

    kind: str
    name: str


@dataclass(frozen=True, slots=True)
class Project:
    """A project as Compose has resolved it.

    Attributes:
        config: the output of ``docker compose config``, with ``$$`` turned back into ``$``.
        directory: the absolute path of the project's directory. It is empty if that is needed on
            the server, and the project has none there.
        contents: the content of each secret and config that is not external, by its key.
            Seccomp profiles have the kind ``seccomp``, and their path as the name.
        modes: the permissions of those that come from files.
        proxies: the variables that Compose adds to every container for the user's proxies.
        inactive: the keys of the services whose profiles are not active, if any is deployed.
        owners: the owners of the files in ``modes``, except for the user's own on a laptop.
    """

    config: Json = field(repr=False)
    directory: str
    contents: Mapping[FileName, bytes] = field(default_factory=dict, repr=False)
    modes: Mapping[FileName, int] = field(default_factory=dict)
    proxies: Mapping[str, str] = field(default_factory=dict, repr=False)
    inactive: Sequence[str] = ()
    owners: Mapping[FileName, Owner] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return str(self.config["name"])

    @property
    def services(self) -> dict[str, Json]:
        return self.config.get("services") or {}

    def service_name(self, key: str) -> str:
        """Return the name of a Compose service in the swarm.

        That has no dots, at most 63 characters, and a letter or digit at its end.
        """
        name = f"{self.name}_{key}".replace(".", "-")
        if _SERVICE_NAME.fullmatch(name):
            return name
        return f"{name[:54]}-{hashlib.sha256(name.encode()).hexdigest()[:8]}"

    def network_name(self, key: str) -> str:
        """Return the name of a Compose network in the swarm, where it must be a DNS label.

        A name that must change gets a hash, so that ``a.b`` and ``a-b`` remain two networks.
        """
        name: str = self.config["networks"][key]["name"]
        if _NETWORK_NAME.fullmatch(name):
            return name
        stem = re.sub(r"[^\w-]", "-", name, flags=re.ASCII)[:54]
        return f"{stem}-{hashlib.sha256(name.encode()).hexdigest()[:8]}".lstrip("-_")

    def image_of(self, key: str) -> str:
        """Return a service's image, or the name that Compose gives to the image that it builds."""
        return self.services[key].get("image") or f"{self.name}-{key}"

    def labels_of(self, definition: Json) -> dict[str, str]:
        """Return the labels of a part of the project, with the one that makes it a stack's."""
        return {**definition.get("labels", {}), STACK_LABEL: self.name}


class TaskCounts(NamedTuple):
    """How many tasks a service has, as ``service ls`` shows them."""

    running: int = 0
    desired: int = 0
    completed: int = 0


class Container(NamedTuple):
    """A container that is not a task. ``written`` has its writable volumes and host paths."""

    name: str
    labels: Mapping[str, str]
    is_running: bool
    written: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """What exists before a deployment.

    Attributes:
        id: the cluster's ID.
        node_id: the node on which the command runs.
        engine_socket: the socket of that node's engine, if it has one.
        nodes: all nodes, by ID.
        services: all services, by name.
        counts: the numbers of tasks of the project's services, by name.
        rollouts: the scheduler's reports on the project's services, by name.
        tasks: the tasks of the project's services.
        with_replica_volumes: the names of the services whose homes have their images' volumes.
        homes: the IDs of the nodes that have a sticky service's data, by the service's name.
        home_slots: the ID of each slot's home, likewise.
        networks: the swarm's networks, by name.
        files: all secrets and configs.
        local_networks: the names of the networks that only this node's engine has.
        volumes: the labels of the volumes of this node's engine, by the volume's name.
        containers: the containers of this node's engine that are not tasks.
        inventories: what the nodes say about the project's volumes and ports, by the node's ID.
        unasked: the IDs of the nodes that have not answered that question.
    """

    id: str
    node_id: str
    nodes: Mapping[str, Node]
    services: Mapping[str, Service] = field(default_factory=dict)
    counts: Mapping[str, TaskCounts] = field(default_factory=dict)
    rollouts: Mapping[str, RolloutReport] = field(default_factory=dict)
    tasks: Sequence[Task] = ()
    homes: Mapping[str, set[str]] = field(default_factory=dict)
    with_replica_volumes: Collection[str] = ()
    home_slots: Mapping[str, Mapping[int, str]] = field(default_factory=dict)
    networks: Mapping[str, Network] = field(default_factory=dict)
    files: Mapping[FileName, Secret | Config] = field(default_factory=dict)
    local_networks: Sequence[str] = ()
    volumes: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    containers: Sequence[Container] = ()
    inventories: Mapping[str, InventoryFacts] = field(default_factory=dict)
    unasked: frozenset[str] = frozenset()
    engine_socket: str = ""

    def hostname(self, node_id: str) -> str:
        node = self.nodes.get(node_id)
        return node.description.hostname if node and node.description else node_id

    def hostnames(self, node_ids: Iterable[str]) -> str:
        """List nodes by their host names, adding the ID of those that share theirs."""
        taken = [self.hostname(node_id) for node_id in self.nodes]
        names = {node_id: self.hostname(node_id) for node_id in node_ids}
        return listed(
            f"{name} ({key})" if taken.count(name) > 1 else name for key, name in names.items()
        )

    def allowed_nodes(self, spec: ServiceSpec) -> set[str]:
        """Return the IDs of the nodes that meet a service's constraints."""
        return {node.id for node in self.nodes.values() if may_run_on(spec, node)}

    def pin_of(self, name: str) -> set[str]:
        """Return the ID of the node to which a deployed service is pinned, or an empty set."""
        if name not in self.services:
            return set()
        return {pinned_node(self.services[name].spec)} & self.nodes.keys()

    def holders(self, volume: str) -> set[str]:
        """Return the IDs of the nodes that are known to have a volume."""
        holders = {self.node_id} if volume in self.volumes else set()
        for node_id, inventory in self.inventories.items():
            if any(item.name == volume for item in inventory.volumes):
                holders.add(node_id)
        return holders

    def surveyed(self) -> set[str]:
        """Return the IDs of the nodes whose volumes are known."""
        answers = self.inventories.items()
        return {self.node_id, *(key for key, answer in answers if not answer.volumes_error)}

    def without_volume_list(self) -> set[str]:
        """Return the IDs of the nodes that were asked for their volumes in vain."""
        return {*self.unasked, *self.inventories} - self.surveyed()

    def tasks_of(self, name: str) -> list[Task]:
        if name not in self.services:
            return []
        return [task for task in self.tasks if task.service_id == self.services[name].id]

    def running_on(self, name: str) -> set[str]:
        """Return the IDs of the nodes on which a service has a task that runs, healthy or not.

        A stopped service counts as running where it was, so that a stop changes no later plan.
        """
        tasks = self.tasks_of(name)
        return {task.node_id for task in tasks if _is_writing(task) or _was_stopped(task)}

    def is_writing(self, name: str) -> bool:
        """Return whether a task of a service can write to its data now."""
        return any(map(_is_writing, self.tasks_of(name)))

    def stack_services(self, stack: str) -> dict[str, Service]:
        return {name: item for name, item in self.services.items() if stack_of(item.spec) == stack}


def _is_writing(task: Task) -> bool:
    return task.status.state in _WRITING


def _was_stopped(task: Task) -> bool:
    is_shut_down = task.status.state == types_pb2.TASK_STATE_SHUTDOWN
    return task.slot_state.stopped and is_shut_down and task.status.HasField("container")


@dataclass(frozen=True, slots=True)
class Report:
    """Collects warnings and errors, each prefixed with the part of the file that it concerns."""

    warnings: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    prefix: str = ""

    def about(self, subject: str) -> Report:
        """Return a report that adds to the same lists, with ``subject`` before each message."""
        return Report(self.warnings, self.errors, f"{subject}: ")

    def warn(self, text: str) -> None:
        self.warnings.append(self.prefix + text)

    def refuse(self, text: str) -> None:
        self.errors.append(self.prefix + text)


@dataclass(slots=True)
class StackService:
    """A translated service.

    Attributes:
        key: its name in the Compose file.
        spec: its spec, which refers to networks, secrets and configs by name only.
        dependencies: its ``depends_on`` entries, by the names of the services in the swarm.
        notes: decisions of the translation that the plan shows if the service changes.
        not_restored: what the change leaves as it is, which the plan always shows.
        data_nodes: the IDs of the nodes that already have data for it.
        new_home: the ID of the node that has its volumes, if its recorded home is another.
        replaces: the leftover services that ``--prune`` must remove before it is submitted.
        waits_for: the services that must be submitted before it, because they give up a port.
        released_slots: slots without data that must move, each with its new node's ID, if any.
        resumes: whether to resume its paused update once the failed replicas have recovered.
        restrictions: those that its file or release asks for. Its spec also has those that stay.
        occasion: whether it is deployed or rolled back.
    """

    key: str
    spec: ServiceSpec = field(repr=False)
    dependencies: dict[str, Json]
    notes: list[str] = field(default_factory=list)
    not_restored: list[str] = field(default_factory=list)
    data_nodes: set[str] = field(default_factory=set)
    new_home: str = ""
    replaces: set[str] = field(default_factory=set)
    waits_for: set[str] = field(default_factory=set)
    resumes: bool = False
    released_slots: dict[int, str] = field(default_factory=dict)
    restrictions: dict[str, str] | None = None
    occasion: Occasion = Occasion.DEPLOYMENT

    @property
    def first_node(self) -> str:
        """The ID of the node to which it is pinned only until that is its home, if any."""
        return self.spec.annotations.labels.get(FIRST_NODE, "")

    @property
    def name(self) -> str:
        return self.spec.annotations.name


@dataclass(frozen=True, slots=True)
class Stack:
    """The services, networks, secrets and configs that a Compose project becomes in the swarm.

    Attributes:
        name: the project's name.
        services: the services by name, each after those that it depends on.
        networks: the specs of the project's own networks, by name.
        files: the specs of its own secrets and configs, by their key in the Compose file.
        report: what cannot take effect. A stack with errors must not be deployed.
        prunes: whether the services that the project no longer has are removed.
        notes: lines for the plan about the whole project.
        network_notes: lines for the plan about each of its own networks, by name.
        skipped_jobs: the jobs that a rollback neither runs nor removes, with the plan's lines.
        inactive: the names of the services whose profiles are not active. They stay as they are.
    """

    name: str
    services: dict[str, StackService]
    networks: dict[str, NetworkSpec]
    files: dict[FileName, FileSpec] = field(repr=False)
    report: Report
    prunes: bool = False
    network_notes: dict[str, list[str]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    skipped_jobs: dict[str, list[str]] = field(default_factory=dict)
    inactive: set[str] = field(default_factory=set)

    def orphans(self, cluster: ClusterState) -> list[str]:
        """Return the deployed services that the project no longer has."""
        known = self.services.keys() | self.skipped_jobs.keys() | self.inactive
        return sorted(cluster.stack_services(self.name).keys() - known)

    def left_alone(self, cluster: ClusterState) -> list[str]:
        """Return the deployed services that are neither in the stack nor removed."""
        inactive = self.inactive & cluster.stack_services(self.name).keys()
        return sorted(inactive.union(() if self.prunes else self.orphans(cluster)))
