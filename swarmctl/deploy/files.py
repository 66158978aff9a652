"""Translates secrets and configs.

Each content is stored under its own name. An edit therefore reaches a service together with the
rest of its new spec, after its dependencies, and a rollback brings the old content back.
"""

from __future__ import annotations

import base64
import hashlib
import re
from typing import Final

from swarm.docker.convert import Json
from swarmctl.deploy.model import (
    PROJECT_LABEL,
    ClusterState,
    FileName,
    Project,
    Report,
    Stack,
    container_of,
)
from swarmctl.deploy.values import file_mode, present

KINDS: Final = ("secret", "config")
MAX_BYTES: Final = {"secret": 500 * 1024, "config": 1000 * 1024}
"""The sizes from which managers refuse a secret or config."""

_STEM_LENGTH: Final = 50  # leaves room for the hash in a name of 63 characters


def file_specs(project: Project, cluster_id: str, report: Report) -> dict[FileName, Json]:
    """Return the specs of the project's own secrets and configs, by their key."""
    specs = {}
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
        spec = present(
            Labels=project.labels_of(definition) | {PROJECT_LABEL: project.name},
            Templating=present(Name=definition.get("template_driver")),
        )
        name = definition["name"]
        settings = [cluster_id, name, definition.get("template_driver", "")]
        settings += [f"{key}={value}" for key, value in sorted(spec["Labels"].items())]
        # Names are visible, so a fast or unsalted hash would help to guess a password.
        digest = hashlib.scrypt(content, salt="\0".join(settings).encode(), n=2**14, r=8, p=1)
        stem = re.sub(r"[^\w.-]", "-", name, flags=re.ASCII)[:_STEM_LENGTH]
        spec["Name"] = f"{stem}-{digest.hex()[:12]}"
        spec["Data"] = base64.b64encode(content).decode()
        specs[file] = spec
    return specs


def file_references(
    project: Project, service: Json, kind: str, specs: dict[FileName, Json]
) -> list[Json]:
    """Return a service's ``Secrets`` or ``Configs``, without their IDs."""
    references = []
    for entry in service.get(f"{kind}s", ()):
        key = entry["source"]
        definition = project.config[f"{kind}s"][key]
        if definition.get("external"):
            name = definition["name"]
        else:
            name = specs[FileName(kind, key)]["Name"]
        target = entry.get("target") or key
        file = {
            "Name": target.removeprefix("/run/secrets/") if kind == "secret" else target,
            "UID": entry.get("uid", "0"),
            "GID": entry.get("gid", "0"),
            "Mode": file_mode(entry.get("mode", 0o444)),
        }
        references.append({"File": file, f"{kind.title()}Name": name})
    return references


def used_files(spec: Json) -> list[tuple[FileName, Json]]:
    """Return the secrets and configs of a service's spec, each with the reference to it."""
    used = []
    for kind in KINDS:
        for reference in container_of(spec).get(f"{kind.title()}s", ()):
            used.append((FileName(kind, reference[f"{kind.title()}Name"]), reference))
    return used


def obsolete_files(stack: Stack, cluster: ClusterState) -> list[FileName]:
    """Return the files of earlier deployments that no service uses, or would after a rollback."""
    needed: set[FileName] = set()
    for service in cluster.services.values():
        for spec in filter(None, (service["Spec"], service.get("PreviousSpec"))):
            needed.update(file for file, _ in used_files(spec))
    obsolete = []
    for file, stored in cluster.files.items():
        if stored["Spec"]["Labels"].get(PROJECT_LABEL) == stack.name and file not in needed:
            obsolete.append(file)
    return obsolete
