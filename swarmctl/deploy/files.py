"""Translates secrets and configs.

Each content is stored under its own name. An edit therefore reaches a service together with the
rest of its new spec, after its dependencies, and ``service rollback`` undoes it.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import (
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    FileTarget,
    SecretReference,
    SecretSpec,
    ServiceSpec,
)
from swarm.api.docker.swarmkit.types_pb2 import Annotations, Driver
from swarm.api.overswarm.v1.releases_pb2 import Release
from swarm.contract import PROJECT_LABEL
from swarm.docker.convert import Json
from swarmctl.deploy.model import ClusterState, FileName, FileSpec, Project, Report, Stack
from swarmctl.deploy.values import file_mode

KINDS: Final = ("secret", "config")
MAX_BYTES: Final = {"secret": 500 * 1024, "config": 1000 * 1024}
"""The sizes from which managers refuse a secret or config."""

_READABLE: Final = 0o444
_EXECUTABLE: Final = 0o111
_DIGEST: Final = re.compile(r"-[0-9a-f]{12}$")
_STEM_LENGTH: Final = 50  # leaves room for the hash in a name of 63 characters


def file_specs(project: Project, cluster_id: str, report: Report) -> dict[FileName, FileSpec]:
    """Return the specs of the project's own secrets and configs, by their key."""
    specs: dict[FileName, FileSpec] = {}
    for file, content in project.contents.items():
        if file.kind not in KINDS:
            continue
        limit = MAX_BYTES[file.kind]
        if not 0 < len(content) < limit:
            report.refuse(
                f"{file.kind} {file.name} must be neither empty nor {limit // 1024} KiB or larger:"
                " change it, or use a bind mount"
            )
        definition = project.config[f"{file.kind}s"][file.name]
        labels = project.labels_of(definition) | {PROJECT_LABEL: project.name}
        templating = definition.get("template_driver", "")
        name = definition["name"]
        settings = [cluster_id, name, templating]
        settings += [f"{key}={value}" for key, value in sorted(labels.items())]
        # Names are visible, so a fast or unsalted hash would help to guess a password.
        digest = hashlib.scrypt(content, salt="\0".join(settings).encode(), n=2**14, r=8, p=1)
        stem = re.sub(r"[^\w.-]", "-", name, flags=re.ASCII)[:_STEM_LENGTH]
        spec_type = SecretSpec if file.kind == "secret" else ConfigSpec
        specs[file] = spec_type(
            annotations=Annotations(
                name=f"{stem}-{digest.hex()[:12]}".lstrip("-_."), labels=labels
            ),
            data=content,
            templating=Driver(name=templating) if templating else None,
        )
    return specs


def add_files(
    container: ContainerSpec, project: Project, service: Json, specs: dict[FileName, FileSpec]
) -> None:
    """Add a service's secrets and configs to its container, without their IDs."""
    for name, file in _references(project, service, "secret", specs):
        container.secrets.append(SecretReference(secret_name=name, file=file))
    for name, file in _references(project, service, "config", specs):
        container.configs.append(ConfigReference(config_name=name, file=file))


def _references(
    project: Project, service: Json, kind: str, specs: dict[FileName, FileSpec]
) -> Iterator[tuple[str, FileTarget]]:
    for entry in service.get(f"{kind}s", ()):
        key = entry["source"]
        definition = project.config[f"{kind}s"][key]
        if definition.get("external"):
            name = definition["name"]
        else:
            name = specs[FileName(kind, key)].annotations.name
        target = entry.get("target") or key
        file = FileTarget(
            name=target.removeprefix("/run/secrets/") if kind == "secret" else target,
            uid=entry.get("uid", "0"),
            gid=entry.get("gid", "0"),
            mode=_mode(project, FileName(kind, key), entry),
        )
        yield name, file


def _mode(project: Project, file: FileName, entry: Json) -> int:
    """Return a file's mode in the container, which by default stays executable.

    :mod:`swarmctl.deploy.private_files` decides later who may read it.
    """
    if "mode" in entry:
        return file_mode(entry["mode"])
    source = project.modes.get(file, _READABLE)
    return _READABLE | _EXECUTABLE if source & _EXECUTABLE else _READABLE


def describe_files(project: Project, service: Json) -> Iterator[str]:
    """Yield a line for each secret or config that takes a mode from its file."""
    for kind in KINDS:
        for entry in service.get(f"{kind}s", ()):
            source = project.modes.get(FileName(kind, entry["source"]), 0)
            if "mode" not in entry and source & _EXECUTABLE:
                yield f"the {kind} {entry['source']} is executable, like its file"


def used_files(spec: ServiceSpec) -> list[FileName]:
    """Return the secrets and configs of a service's spec."""
    container = spec.task.container
    secrets = [FileName("secret", secret.secret_name) for secret in container.secrets]
    return secrets + [FileName("config", config.config_name) for config in container.configs]


def set_file_ids(spec: ServiceSpec, id_of: Callable[[FileName], str]) -> None:
    """Set the ID in each reference to a secret or config."""
    for secret in spec.task.container.secrets:
        secret.secret_id = id_of(FileName("secret", secret.secret_name))
    for config in spec.task.container.configs:
        config.config_id = id_of(FileName("config", config.config_name))


def new_files(stack: Stack, cluster: ClusterState) -> dict[FileName, FileSpec]:
    """Return the secrets and configs that a deployment must create, by their name in the swarm."""
    specs = {FileName(file.kind, spec.annotations.name): spec for file, spec in stack.files.items()}
    return {file: spec for file, spec in specs.items() if file not in cluster.files}


def latest_version(secret: str, releases: Sequence[Release], among: Container[FileName]) -> str:
    """Return the name of a secret's most recently released content ``among`` some files.

    Return ``secret`` itself if there is none, or if it cannot be told from another secret's.
    """
    stem = _DIGEST.sub("", secret)
    for release in reversed(releases):
        versions = [name for name in release.secrets if _DIGEST.sub("", name) == stem]
        if len(versions) > 1:  # Two long names begin alike.
            break
        if versions and FileName("secret", versions[0]) in among:
            return versions[0]
    return secret


def obsolete_files(
    stack: Stack, cluster: ClusterState, releases: Sequence[Release] = ()
) -> list[FileName]:
    """Return the files of earlier deployments that no service uses, or would after a rollback.

    A rollback to one of the ``releases`` needs its configs, and the latest content of its secrets.
    """
    needed: set[FileName] = set()
    for release in releases:
        needed.update(FileName("config", name) for name in release.configs)
        for name in release.secrets:
            needed.add(FileName("secret", latest_version(name, releases, cluster.files)))
    for service in cluster.services.values():
        needed.update(used_files(service.spec), used_files(service.previous_spec))
    obsolete = []
    for file, stored in cluster.files.items():
        if stored.spec.annotations.labels.get(PROJECT_LABEL) == stack.name and file not in needed:
            obsolete.append(file)
    return obsolete
