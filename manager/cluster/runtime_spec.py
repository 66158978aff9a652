"""Lists a task's secrets and configs, and validates the specs of non-container runtimes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from google.protobuf import any_pb2

from manager.cluster.annotations import DNS_LABEL, MAX_NAME
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import PROCESS_KIND
from swarm.errors import InvalidArgumentError
from swarm.model import GenericRuntimeSpec, TaskSpec
from swarm.specs import container_of, parse
from swarm.util.caching import bytes_cache

_RESERVED_KINDS: Final = frozenset({"container", "attachment", "default"})


class FileReference(NamedTuple):
    """A container's reference to a secret or config. ``kind`` is ``secret`` or ``config``."""

    kind: str
    id: str
    name: str


def files_of(task: TaskSpec) -> tuple[FileReference, ...]:
    """Return the secrets and configs that a task needs."""
    return () if task.container is None else _files_of(task.container)


@bytes_cache(maxsize=4096)
def _files_of(container: bytes) -> tuple[FileReference, ...]:
    spec = container_of(TaskSpec(container=container))
    secrets = [FileReference("secret", ref.secret_id, ref.secret_name) for ref in spec.secrets]
    configs = [FileReference("config", ref.config_id, ref.config_name) for ref in spec.configs]
    return tuple(secrets + configs)


def with_file_ids(task: TaskSpec, ids: Mapping[str, str]) -> TaskSpec:
    """Return a task spec whose secret and config IDs are replaced according to ``ids``."""
    if not files_of(task):
        return task
    container = container_of(task)
    for secret in container.secrets:
        secret.secret_id = ids.get(secret.secret_id, secret.secret_id)
    for config in container.configs:
        config.config_id = ids.get(config.config_id, config.config_id)
    credentials = container.privileges.credential_spec
    if credentials.config in ids:
        credentials.config = ids[credentials.config]
    return replace(task, container=container.SerializeToString(deterministic=True))


def check_generic(generic: GenericRuntimeSpec) -> None:
    """Validate a generic runtime spec. Only a payload of kind ``process`` is checked in full."""
    kind = generic.kind
    if not 3 <= len(kind) <= MAX_NAME or not DNS_LABEL.fullmatch(kind):
        raise InvalidArgumentError(f"Generic runtime: Invalid name {kind[:256]!r}")
    if kind.lower() in _RESERVED_KINDS:
        raise InvalidArgumentError(f"Generic runtime: {kind} is a reserved name")
    if generic.payload is None:
        raise InvalidArgumentError("Generic runtime is missing payload")
    payload = parse(any_pb2.Any(), generic.payload)
    if not payload.type_url:
        raise InvalidArgumentError("Generic runtime is missing payload type")
    if kind == PROCESS_KIND:
        _check_process(payload)
    elif not payload.value:
        raise InvalidArgumentError("Generic runtime has an empty payload")


def _check_process(payload: any_pb2.Any) -> None:
    process = scheduler_pb2.Process()
    if not payload.Is(process.DESCRIPTOR):
        raise InvalidArgumentError(
            f"a task of kind {PROCESS_KIND!r} needs a payload of type"
            f" {process.DESCRIPTOR.full_name}, not {payload.type_url[:256]}"
        )
    process = parse(process, payload.value)
    if not process.argv or not process.argv[0]:
        raise InvalidArgumentError("Process: the command is empty")
    if any("\0" in text for text in (*process.argv, *process.env, process.cwd)):
        raise InvalidArgumentError("Process: the command contains a NUL character")
    if any(entry.find("=") < 1 for entry in process.env):
        raise InvalidArgumentError("Process: an environment entry is not KEY=VALUE")
    if process.hostname and (
        len(process.hostname) > MAX_NAME or not DNS_LABEL.fullmatch(process.hostname)
    ):
        raise InvalidArgumentError(f"Process: invalid hostname {process.hostname[:256]!r}")
