"""Secrets and configs: files that managers send only to the nodes whose tasks need them.

Both have the same rules, except for their size. Like all of the managers' state, they are sealed on
disk.

Source: SwarmKit ``manager/controlapi/secret.go`` and ``config.go``.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from manager.cluster.annotations import check_labels
from manager.cluster.runtime_spec import files_of
from manager.store import ObjectTable, Transaction
from swarm.docker.task_templates import check_driver
from swarm.errors import ConflictError, InvalidArgumentError, UnimplementedError
from swarm.model import Config, ConfigSpec, Secret, SecretSpec, TaskSpec
from swarm.settings.labels import Place, check_values

File: TypeAlias = Secret | Config
FileSpec: TypeAlias = SecretSpec | ConfigSpec

MAX_SECRET: Final = 500 * 1024
"""Size limit for the data of a secret, in bytes. Docker has the same limit."""
MAX_CONFIG: Final = 1000 * 1024
"""Size limit for the data of a config, in bytes. Docker has the same limit."""

MAX_NAME: Final = 64


def check_file(spec: FileSpec) -> None:
    """Check the spec of a new secret or config."""
    kind, limit = ("secret", MAX_SECRET) if isinstance(spec, SecretSpec) else ("config", MAX_CONFIG)
    name = spec.annotations.name
    if not _is_name(name):
        raise InvalidArgumentError(
            f"invalid name, only {MAX_NAME} [a-zA-Z0-9-_.] characters allowed, and the start and"
            " end character must be [a-zA-Z0-9]"
        )
    check_labels(spec.annotations.labels)
    check_values(spec.annotations.labels, Place.FILE)
    if isinstance(spec, SecretSpec) and spec.driver is not None:
        raise UnimplementedError(
            "secret drivers are not supported: create the secret from a file instead"
        )
    check_driver(spec.templating)
    if not 0 < len(spec.data) < limit:
        raise InvalidArgumentError(f"{kind} data must be larger than 0 and less than {limit} bytes")


def create_file(tx: Transaction, item: File) -> None:
    """Store a new secret or config."""
    table: ObjectTable[Any] = tx.secrets if isinstance(item, Secret) else tx.configs
    name = item.spec.annotations.name
    if table.find(name) is not None:
        raise ConflictError(f"{table.id.noun} {name} already exists")
    if isinstance(item, Secret):
        tx.create(item)
    else:
        tx.create(item)


def remove_file(tx: Transaction, item: File) -> None:
    """Delete a secret or config that no service uses."""
    kind = "secret" if isinstance(item, Secret) else "config"
    users = [service.spec.annotations.name for service in tx.services.using_files([item.id])]
    if users:
        services = "service" if len(users) == 1 else "services"
        raise InvalidArgumentError(
            f"{kind} '{item.spec.annotations.name}' is in use by the following {services}:"
            f" {', '.join(users)}"
        )
    tx.delete(item)


def check_files_exist(tx: Transaction, task: TaskSpec) -> None:
    """Check that all secrets and configs referenced by a task spec exist."""
    tables: dict[str, ObjectTable[Any]] = {"secret": tx.secrets, "config": tx.configs}
    for kind, table in tables.items():
        missing = [
            file.name or file.id
            for file in files_of(task)
            if file.kind == kind and file.id not in table
        ]
        if missing:
            plural = "s" if len(missing) > 1 else ""
            raise InvalidArgumentError(f"{kind}{plural} not found: {', '.join(missing)}")


def _is_name(text: str) -> bool:
    return (
        0 < len(text) <= MAX_NAME
        and text.isascii()
        and text[0].isalnum()
        and text[-1].isalnum()
        and all(char.isalnum() or char in "-_." for char in text)
    )
