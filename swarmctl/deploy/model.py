"""The inputs and the result of translating a Compose project."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from swarm.docker.convert import Json
from swarm.model import Node
from swarm.settings.policy import STACK_LABEL

PROJECT_LABEL: Final = "com.docker.compose.project"
IMAGE_LABEL: Final = "com.docker.stack.image"
"""Label of a service that holds its image as the file names it, without a pinned digest."""


class FileName(NamedTuple):
    """Identifies a secret or config; ``kind`` is ``secret`` or ``config``."""

    kind: str
    name: str


@dataclass(frozen=True, slots=True)
class Project:
    """A project as Compose has resolved it.

    Attributes:
        config: the output of ``docker compose config``, with ``$$`` turned back into ``$``.
        directory: the absolute path of the project's directory.
        contents: the content of each secret and config that is not external, by its key.
            Seccomp profiles have the kind ``seccomp``, and their path as the name.
    """

    config: Json = field(repr=False)
    directory: str
    contents: Mapping[FileName, bytes] = field(default_factory=dict, repr=False)

    @property
    def name(self) -> str:
        return str(self.config["name"])

    @property
    def services(self) -> dict[str, Json]:
        return self.config.get("services") or {}

    def service_name(self, key: str) -> str:
        """Return the name of a Compose service in the swarm, which allows no dots."""
        return f"{self.name}_{key}".replace(".", "-")

    def image_of(self, key: str) -> str:
        """Return a service's image, or the name that Compose gives to the image that it builds."""
        return self.services[key].get("image") or f"{self.name}-{key}"

    def labels_of(self, definition: Json) -> dict[str, str]:
        """Return the labels of a part of the project, with the one that makes it a stack's."""
        return {**definition.get("labels", {}), STACK_LABEL: self.name}


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """What exists before a deployment, mostly as Docker's API shows it.

    Attributes:
        id: the cluster's ID.
        node_id: the node on which the command runs.
        nodes: all nodes, by ID.
        services: all services with their ``ServiceStatus``, by name.
        tasks: the tasks of the project's services.
        homes: the IDs of the nodes that have a sticky service's data, by the service's name.
        networks: the swarm's networks with their ``ID`` and ``Spec``, by name.
        files: all secrets and configs.
        local_networks: the names of the networks that only this node's engine has.
        volumes: the volumes of this node's engine, by name.
        containers: the containers of this node's engine that are not tasks.
    """

    id: str
    node_id: str
    nodes: Mapping[str, Node]
    services: Mapping[str, Json] = field(default_factory=dict)
    tasks: Sequence[Json] = ()
    homes: Mapping[str, set[str]] = field(default_factory=dict)
    networks: Mapping[str, Json] = field(default_factory=dict)
    files: Mapping[FileName, Json] = field(default_factory=dict)
    local_networks: Sequence[str] = ()
    volumes: Mapping[str, Json] = field(default_factory=dict)
    containers: Sequence[Json] = ()

    def hostname(self, node_id: str) -> str:
        node = self.nodes.get(node_id)
        return node.description.hostname if node and node.description else node_id

    def tasks_of(self, name: str) -> list[Json]:
        service_id = self.services.get(name, {}).get("ID")
        return [task for task in self.tasks if task["ServiceID"] == service_id]

    def running_on(self, name: str) -> set[str]:
        """Return the IDs of the nodes on which a service has a running task."""
        tasks = self.tasks_of(name)
        return {task["NodeID"] for task in tasks if task["Status"]["State"] == "running"}

    def stack_services(self, stack: str) -> dict[str, Json]:
        services = self.services.items()
        return {name: item for name, item in services if stack_of(item["Spec"]) == stack}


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
        notes: decisions of the translation that the plan shows.
    """

    key: str
    spec: Json = field(repr=False)
    dependencies: dict[str, Json]
    notes: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return str(self.spec["Name"])


@dataclass(frozen=True, slots=True)
class Stack:
    """A translated project.

    Attributes:
        name: the project's name.
        services: the services by name, each after those that it depends on.
        networks: the requests that create the project's own networks, by name.
        files: the specs of its own secrets and configs, by their key in the Compose file.
        report: what cannot take effect. A stack with errors must not be deployed.
    """

    name: str
    services: dict[str, StackService]
    networks: dict[str, Json]
    files: dict[FileName, Json] = field(repr=False)
    report: Report


def stack_of(labelled: Json) -> str:
    """Return the stack to which a spec or a volume belongs, or an empty string."""
    return str((labelled.get("Labels") or {}).get(STACK_LABEL, ""))


def container_of(spec: Json) -> Json:
    """Return the container settings in a service's spec."""
    return spec["TaskTemplate"].get("ContainerSpec") or {}


def mounts_of(spec: Json) -> list[Json]:
    """Return the mounts in a service's spec. A deployed service may have no image."""
    settings = spec["TaskTemplate"].get("ProcessSpec") or container_of(spec)
    return list(settings.get("Mounts", ()))


def mode_of(spec: Json) -> str:
    """Return ``Replicated``, ``Global``, ``ReplicatedJob`` or ``GlobalJob``."""
    return str(next(iter(spec["Mode"])))


def is_job(spec: Json) -> bool:
    return mode_of(spec).endswith("Job")
