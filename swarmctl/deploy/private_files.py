"""Keeps secrets, configs and files that travel as private as their sources.

As under Compose, such a file keeps its mode and its owner, so a program that starts as root and
then becomes that owner can read it. The node gives it to the service's user if that user could not.

Stored data: before 0.14, services lacked the label :data:`PRIVATE_FILES`, as those of other clients
do. Such a service may rely on all its users reading its files, so those stay as they are.
"""

from __future__ import annotations

import stat
from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import FileTarget, ServiceSpec
from swarm.docker.file_targets import FOR_USER, file_path
from swarm.features import Feature
from swarm.settings.compose import PRIVATE_FILES
from swarm.settings.label_values import boolean_of
from swarmctl.deploy.files import KINDS
from swarmctl.deploy.health import lacks
from swarmctl.deploy.model import ClusterState, FileName, Project, Stack, StackService
from swarmctl.deploy.specs import labels_of
from swarmctl.deploy.trees import Owner
from swarmctl.deploy.values import file_mode

_ROOT: Final = Owner(0, 0)


class Privacy:
    """Decides about the files of one service that has some. It is already placed."""

    def __init__(self, stack: Stack, cluster: ClusterState, service: StackService) -> None:
        self._service = service
        self._cluster = cluster
        self._report = stack.report.about(f"service {service.key}")
        deployed = cluster.services.get(service.name)
        self._deployed = _files(deployed.spec) if deployed else {}
        if not (deployed and self._deployed) or PRIVATE_FILES in labels_of(deployed.spec):
            labels_of(service.spec).setdefault(PRIVATE_FILES, "true")

    def applies_to(self, path: str, file: FileTarget) -> bool:
        """Return whether a file may become private. ``file`` is what it would be otherwise."""
        setting = boolean_of(labels_of(self._service.spec), PRIVATE_FILES)
        return self._deployed.get(path) != file if setting is None else setting

    def give_to(self, path: str, file: FileTarget, owner: Owner | None) -> None:
        """Set a private file's owner. Without one, it keeps the one that it has, or gets root."""
        deployed = self._deployed.get(path)
        if owner is None and deployed and deployed.mode & FOR_USER:
            file.uid, file.gid = deployed.uid, deployed.gid
        else:
            file.uid, file.gid = map(str, owner or _ROOT)
        file.mode |= FOR_USER

    def require_nodes(self, what: str, remedy: str) -> None:
        """Refuse the service if it may run on a node that cannot give a file to its user."""
        cluster = self._cluster
        allowed = cluster.allowed_nodes(self._service.spec)
        if older := {key for key in allowed if lacks(cluster.nodes[key], Feature.PRIVATE_FILES)}:
            self._report.refuse(
                f"{what} is private, and {cluster.hostnames(older)} (Docker or an older release)"
                f" cannot give it to the service's user: upgrade, or {remedy}"
            )


def keep_private(project: Project, stack: Stack, cluster: ClusterState) -> None:
    """Give the secrets and configs that come from private files their modes and owners."""
    for service in stack.services.values():
        if not (files := _files(service.spec)):
            continue
        privacy = Privacy(stack, cluster, service)
        for kind in KINDS:
            for entry in project.services[service.key].get(f"{kind}s", ()):
                source = FileName(kind, entry["source"])
                if source not in project.modes:
                    continue
                mode = file_mode(entry["mode"]) if "mode" in entry else project.modes[source]
                path = file_path(kind, entry.get("target") or source.name)
                file = files[path]
                if mode & stat.S_IROTH or not privacy.applies_to(path, file):
                    continue
                what = f"the {kind} {source.name}"
                if "mode" not in entry:
                    file.mode = mode & 0o770 | stat.S_IRUSR | (stat.S_IRGRP * ("gid" in entry))
                    service.notes.append(f"{what} is private, like its file")
                if "uid" in entry:
                    continue
                is_private = not project.modes[source] & stat.S_IROTH
                privacy.give_to(path, file, project.owners.get(source) if is_private else _ROOT)
                file.gid = entry.get("gid", file.gid)
                if "mode" not in entry:
                    privacy.require_nodes(what, f"set its uid in the service's {kind}s")


def _files(spec: ServiceSpec) -> dict[str, FileTarget]:
    """Return a service's secrets and configs by their paths in its containers."""
    container = spec.task.container
    secrets = {file_path("secret", item.file.name): item.file for item in container.secrets}
    return secrets | {file_path("config", item.file.name): item.file for item in container.configs}
