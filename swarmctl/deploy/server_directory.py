"""Remembers the directory on the server from which a project's relative paths start.

Every deployment labels the services that it changes with the directory. Once a project is deployed
from elsewhere, a config records it too. That config is not part of the stack, so like the data, it
outlasts rollbacks and ``swarm compose down``.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Iterable
from pathlib import PurePosixPath

from swarm.api.docker.swarmkit.specs_pb2 import MOUNT_TYPE_BIND, ConfigSpec
from swarm.api.docker.swarmkit.types_pb2 import Annotations
from swarm.contract import PROJECT_LABEL
from swarm.settings.compose import DIRECTORY
from swarmctl.deploy.carried_files import carried_targets
from swarmctl.deploy.model import ClusterState, FileName, Stack, StackService
from swarmctl.deploy.specs import labels_of


def record_name(project: str) -> FileName:
    digest = hashlib.sha256(project.encode()).hexdigest()[:8]
    return FileName("config", f"{project[:44]}-{digest}.directory")


def record_spec(project: str, directory: str) -> ConfigSpec:
    """Return the config that records a directory. That is a label, because data cannot change."""
    annotations = Annotations(name=record_name(project).name, labels={DIRECTORY: directory})
    text = f"The label {DIRECTORY} says where the project {project} keeps its files.\n"
    return ConfigSpec(annotations=annotations, data=text.encode())


def recorded_directory(project: str, cluster: ClusterState) -> str:
    record = cluster.files.get(record_name(project))
    return record.spec.annotations.labels.get(DIRECTORY, "") if record else ""


def was_deployed_from_elsewhere(project: str, cluster: ClusterState) -> bool:
    services = cluster.stack_services(project).values()
    carries = any(carried_targets(service.spec) for service in services)
    return carries or bool(recorded_directory(project, cluster))


def known_directory(project: str, cluster: ClusterState, mounted: Iterable[tuple[str, str]]) -> str:
    """Return a project's directory on the server, or an empty string if it is not certain.

    ``mounted`` pairs relative paths with the server's paths that are now mounted in their place.
    """
    if directory := recorded_directory(project, cluster):
        return directory
    services = cluster.stack_services(project).values()
    if labelled := [service for service in services if labels_of(service.spec).get(DIRECTORY)]:
        latest = max(labelled, key=lambda service: service.meta.version.index)
        return labels_of(latest.spec)[DIRECTORY]
    bases = {base_of(source, name) for name, source in mounted if is_inside(name)} - {""}
    return bases.pop() if len(bases) == 1 else ""


def compose_directory(project: str, cluster: ClusterState) -> str:
    """Return the directory from which plain Compose has started a project, if there is one."""
    directories = set()
    for container in cluster.containers:
        if container.labels.get(PROJECT_LABEL) == project:
            directories.add(container.labels.get(f"{PROJECT_LABEL}.working_dir", ""))
    directories.discard("")
    return directories.pop() if len(directories) == 1 else ""


def label_services(stack: Stack, directory: str) -> None:
    if directory and directory.isprintable():  # A label cannot hold bytes that are not UTF-8.
        for service in stack.services.values():
            labels_of(service.spec)[DIRECTORY] = directory


def follow_directory(project: str, service: StackService, cluster: ClusterState) -> None:
    """Keep a service of an earlier release with its data, if the project's directory has moved."""
    labels = labels_of(service.spec)
    old, new = labels.get(DIRECTORY, ""), recorded_directory(project, cluster)
    if not old or new in {"", old}:
        return
    labels[DIRECTORY] = new
    for mount in service.spec.task.container.mounts:
        source = PurePosixPath(mount.source)
        if mount.type == MOUNT_TYPE_BIND and source.is_relative_to(old):
            mount.source = str(new / source.relative_to(old))
            service.notes.append(f"mounts {mount.source}: the project has moved from {old}")


def is_inside(name: str) -> bool:
    """Return whether a relative path, such as ``./a`` or ``../a``, is in the project."""
    return name == "." or name.startswith("./")


def base_of(source: str, name: str) -> str:
    """Return what is left of an absolute path without the end of a relative one, if it has that."""
    base = posixpath.normpath(source)
    for part in reversed(name.split("/")):
        if part not in {".", "..", "~"}:
            base, last = posixpath.split(base)
            if last != part:
                return ""
    return base
