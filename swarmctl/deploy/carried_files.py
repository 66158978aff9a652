"""Replaces read-only bind mounts with files that travel with the release.

They travel as secrets, because they may be private keys, and read-only clients can read configs.
Their names do not end like those of the project's secrets, so each release keeps its own version.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import FileTarget, SecretSpec, ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import Annotations
from swarm.contract import PROJECT_LABEL
from swarm.docker.file_archive import ARCHIVE_MODE, Entry, Readers, is_archive, pack, serialize
from swarm.docker.replica_volumes import normal_target
from swarm.features import Feature
from swarmctl.deploy.health import lacks
from swarmctl.deploy.model import ClusterState, FileName, Project, Stack, StackService
from swarmctl.deploy.private_files import Privacy
from swarmctl.deploy.trees import Owner, Tree

_STEM_LENGTH: Final = 44  # leaves room for the hash and the suffix in a name of 63 characters


class Archive(NamedTuple):
    """The secrets that can hold the files of the relative path ``name``.

    Attributes:
        public: the one whose files all users can read.
        private: the one with the files' own permissions, if some are private.
        owner: as for a :class:`Tree`.
    """

    name: str
    public: SecretSpec
    private: SecretSpec | None
    owner: Owner | None


def archive_of(project: Project, cluster_id: str, name: str, tree: Tree) -> Archive:
    spec = partial(_archive_spec, project, cluster_id, name)
    public = [entry._replace(readers=Readers.ALL) for entry in tree.entries]
    private = None if public == list(tree.entries) else spec(tree.entries)
    return Archive(name, spec(public), private, tree.owner)


def _archive_spec(
    project: Project, cluster_id: str, name: str, entries: Sequence[Entry]
) -> SecretSpec:
    salt = f"{cluster_id}\0{project.name}".encode()
    # Names are visible, so a fast or unsalted hash would help to guess a password.
    digest = hashlib.scrypt(serialize(entries), salt=salt, n=2**14, r=8, p=1)
    stem = f"{project.name}_{posixpath.basename(name)}"
    stem = re.sub(r"[^\w.-]", "-", stem, flags=re.ASCII)[:_STEM_LENGTH]
    labels = project.labels_of({}) | {PROJECT_LABEL: project.name}
    annotations = Annotations(name=f"{stem}-{digest.hex()[:12]}.files", labels=labels)
    return SecretSpec(annotations=annotations, data=pack(entries))


def carried_targets(spec: ServiceSpec) -> set[str]:
    """Return the paths in a service's containers whose files travel with its releases."""
    secrets = spec.task.container.secrets
    return {secret.file.name for secret in secrets if is_archive(secret.file)}


def carried_secret(spec: ServiceSpec, target: str) -> str:
    """Return the name of the secret with the files at such a path, or an empty string."""
    archives = (secret for secret in spec.task.container.secrets if is_archive(secret.file))
    return next((secret.secret_name for secret in archives if secret.file.name == target), "")


def carry(
    project: Project, stack: Stack, cluster: ClusterState, archives: Mapping[str, Archive]
) -> None:
    """Replace the bind mounts of some relative paths with their archives.

    Call this once the services are placed, so that they run where they would with the mounts.
    """
    for service in stack.services.values():
        for entry in project.services[service.key].get("volumes", ()):
            if entry["type"] == "bind" and entry["source"] in archives:
                _add(stack, cluster, service, archives[entry["source"]], entry["target"])
        if carried_targets(service.spec):
            _remove_relative_mounts(service.spec)
            _check_nodes(stack, cluster, service)


def _add(
    stack: Stack, cluster: ClusterState, service: StackService, archive: Archive, target: str
) -> None:
    file = FileTarget(name=normal_target(target), uid="0", gid="0", mode=ARCHIVE_MODE)
    privacy = Privacy(stack, cluster, service)
    secret, key = archive.public, archive.name
    if archive.private and privacy.applies_to(file.name, file):
        secret, key = archive.private, f"{archive.name} (private)"
        privacy.give_to(file.name, file, archive.owner)
        privacy.require_nodes(archive.name, "make it a secret with a uid")
    stack.files[FileName("secret", key)] = secret
    service.spec.task.container.secrets.add(secret_name=secret.annotations.name, file=file)


def _remove_relative_mounts(spec: ServiceSpec) -> None:
    mounts = spec.task.container.mounts
    for index, mount in reversed(list(enumerate(mounts))):
        if mount.type == specs_pb2.MOUNT_TYPE_BIND and mount.source.startswith((".", "~")):
            del mounts[index]


def _check_nodes(stack: Stack, cluster: ClusterState, service: StackService) -> None:
    allowed = cluster.allowed_nodes(service.spec)
    if dockers := {key for key in allowed if lacks(cluster.nodes[key], Feature.FILE_ARCHIVES)}:
        stack.report.refuse(
            f"service {service.key}: {cluster.hostnames(dockers)} (Docker) cannot mount the files"
            " that travel with it: migrate it, exclude it with a constraint, or use configs"
        )
