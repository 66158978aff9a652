"""Typed access to the parts of a spec that :mod:`swarm.model` keeps as protobuf bytes.

The bytes preserve fields that this release does not know. These functions are the only place that
parses them, and they apply Docker's defaults. Durations are nanoseconds. All raise
:class:`~swarm.errors.WireError` for malformed bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from google.protobuf import any_pb2
from google.protobuf.message import DecodeError, Message

from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.contract import PROCESS_KIND
from swarm.errors import WireError
from swarm.model import GenericResource, Platform, Resources, ServiceSpec, Task, TaskSpec
from swarm.util.caching import bytes_cache

DEFAULT_RESTART_DELAY: Final = 5_000_000_000
DEFAULT_MONITOR: Final = 5_000_000_000

M = TypeVar("M", bound=Message)


@dataclass(frozen=True, slots=True, kw_only=True)
class ResourceRequirements:
    """A task's resource limits and reservations. Zero means no limit or no reservation."""

    limits: Resources
    reservations: Resources
    swap_bytes: int | None = None
    memory_swappiness: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartPolicy:
    """The rules for replacing a task that has exited.

    For ``max_attempts`` and ``window``, zero means no limit.
    """

    after_failure: bool = True
    after_success: bool = True
    delay: int = DEFAULT_RESTART_DELAY
    max_attempts: int = 0
    window: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """The rules for where tasks may run. ``spread`` lists the keys of placement preferences."""

    constraints: tuple[str, ...] = ()
    spread: tuple[str, ...] = ()
    platforms: tuple[Platform, ...] = ()
    max_replicas: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateConfig:
    """The settings of a rolling update or rollback.

    ``failure_action`` is ``pause``, ``continue`` or ``rollback``.
    """

    parallelism: int = 1
    delay: int = 0
    failure_action: str = "pause"
    monitor: int = DEFAULT_MONITOR
    max_failure_ratio: float = 0.0
    start_first: bool = False


def parse(message: M, data: bytes | None) -> M:
    """Fill an empty protobuf message from bytes, and return it."""
    try:
        message.ParseFromString(data or b"")
    except DecodeError as error:
        raise WireError(f"not a {message.DESCRIPTOR.name} message: {error}") from error
    return message


def container_of(spec: TaskSpec) -> specs_pb2.ContainerSpec:
    """Return a mutable copy of a task's container spec, which is empty if the task has no image.

    Such a task may still have mounts: see :func:`mounts_of`.
    """
    return parse(specs_pb2.ContainerSpec(), spec.container)


def mounts_of(spec: TaskSpec) -> Sequence[specs_pb2.Mount]:
    """Return the mounts of a task, whether it has an image or not."""
    payload = _process_payload(spec)
    return _container_mounts(spec.container) if payload is None else _process_mounts(payload)


def settings_of(spec: TaskSpec) -> str:
    """Return a task's command, environment, extra hosts and name servers, one on each line."""
    if (payload := _process_payload(spec)) is not None:
        process = _process(payload)
        return "\n".join((*process.argv, *process.env))
    container = container_of(spec)
    words = (*container.command, *container.args, *container.env, *container.hosts)
    return "\n".join((*words, *container.dns_config.nameservers))


def writable_sources_of(spec: TaskSpec) -> frozenset[str]:
    """Return the volumes and host paths that a task mounts read-write."""
    payload = _process_payload(spec)
    return _container_sources(spec.container) if payload is None else _process_sources(payload)


def resources_of(spec: TaskSpec) -> ResourceRequirements:
    """Return the limits and reservations of a task."""
    return _resources(spec.resources)


def restart_policy_of(spec: TaskSpec) -> RestartPolicy:
    """Return the restart policy of a task."""
    return _restart_policy(spec.restart)


def placement_of(spec: TaskSpec) -> Placement:
    """Return the placement rules of a task."""
    return parse_placement(spec.placement)


def update_config_of(spec: ServiceSpec, *, rollback: bool = False) -> UpdateConfig:
    """Return the settings for updates of a service, or for its rollbacks."""
    return _update_config(spec.rollback if rollback else spec.update)


def assigned_resources_of(task: Task) -> tuple[GenericResource, ...]:
    """Return the generic resources, such as GPUs, that the scheduler gave to a task."""
    return tuple(codec.loads(GenericResource, data) for data in task.assigned_generic_resources)


def serialize_resources(resources: Iterable[GenericResource]) -> tuple[bytes, ...]:
    """Serialize generic resources for storage in ``Task.assigned_generic_resources``."""
    return tuple(map(codec.dumps, resources))


@bytes_cache(maxsize=1024)
def parse_placement(data: bytes | None) -> Placement:
    """Return the placement rules in ``TaskSpec.placement``."""
    message = parse(specs_pb2.Placement(), data)
    return Placement(
        constraints=tuple(message.constraints),
        spread=tuple(preference.spread.spread_descriptor for preference in message.preferences),
        platforms=tuple(codec.decode(Platform, platform) for platform in message.platforms),
        max_replicas=message.max_replicas,
    )


def _process_payload(spec: TaskSpec) -> bytes | None:
    generic = spec.generic
    return generic.payload if generic is not None and generic.kind == PROCESS_KIND else None


def _container_mounts(container: bytes | None) -> Sequence[specs_pb2.Mount]:
    return parse(specs_pb2.ContainerSpec(), container).mounts


def _process_mounts(payload: bytes | None) -> Sequence[specs_pb2.Mount]:
    return _process(payload).mounts


def _process(payload: bytes | None) -> scheduler_pb2.Process:
    return parse(scheduler_pb2.Process(), parse(any_pb2.Any(), payload).value)


def _writable(mounts: Iterable[specs_pb2.Mount]) -> frozenset[str]:
    return frozenset(mount.source for mount in mounts if mount.source and not mount.read_only)


@bytes_cache(maxsize=4096)
def _container_sources(container: bytes | None) -> frozenset[str]:
    return _writable(_container_mounts(container))


@bytes_cache(maxsize=4096)
def _process_sources(payload: bytes | None) -> frozenset[str]:
    return _writable(_process_mounts(payload))


@bytes_cache(maxsize=1024)
def _resources(data: bytes | None) -> ResourceRequirements:
    message = parse(types_pb2.ResourceRequirements(), data)
    has_swappiness = message.HasField("memory_swappiness")
    reserved = message.reservations  # A negative reservation would add to the node's capacity.
    reserved.nano_cpus = max(reserved.nano_cpus, 0)
    reserved.memory_bytes = max(reserved.memory_bytes, 0)
    return ResourceRequirements(
        limits=codec.decode(Resources, message.limits),
        reservations=codec.decode(Resources, reserved),
        swap_bytes=message.swap_bytes.value if message.HasField("swap_bytes") else None,
        memory_swappiness=message.memory_swappiness.value if has_swappiness else None,
    )


@bytes_cache(maxsize=1024)
def _restart_policy(data: bytes | None) -> RestartPolicy:
    if data is None:
        return RestartPolicy()
    message = parse(specs_pb2.RestartPolicy(), data)
    delay = message.delay.ToNanoseconds() if message.HasField("delay") else DEFAULT_RESTART_DELAY
    return RestartPolicy(
        after_failure=message.condition != specs_pb2.RESTART_CONDITION_NONE,
        after_success=message.condition == specs_pb2.RESTART_CONDITION_ANY,
        delay=max(delay, 0),
        max_attempts=message.max_attempts,
        window=max(message.window.ToNanoseconds(), 0),
    )


@bytes_cache(maxsize=1024)
def _update_config(data: bytes | None) -> UpdateConfig:
    if data is None:
        return UpdateConfig()
    message = parse(specs_pb2.UpdateConfig(), data)
    failure_actions = {
        specs_pb2.UPDATE_FAILURE_ACTION_CONTINUE: "continue",
        specs_pb2.UPDATE_FAILURE_ACTION_ROLLBACK: "rollback",
    }
    monitor = message.monitor.ToNanoseconds() if message.HasField("monitor") else DEFAULT_MONITOR
    return UpdateConfig(
        parallelism=message.parallelism,
        delay=message.delay.ToNanoseconds(),
        failure_action=failure_actions.get(message.failure_action, "pause"),
        monitor=monitor,
        max_failure_ratio=message.max_failure_ratio,
        start_first=message.order == specs_pb2.UPDATE_ORDER_START_FIRST,
    )
