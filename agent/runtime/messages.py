"""Converts SwarmKit's environment, mounts and limits for the built-in container runtime."""

from __future__ import annotations

from collections.abc import Iterable

from agent.runtime.spec import Limits, Mount
from swarm.api.docker.swarmkit import specs_pb2, types_pb2
from swarm.errors import InvalidArgumentError, UnimplementedError


def environment(lines: Iterable[str]) -> dict[str, str]:
    """Parse ``NAME=value`` lines."""
    variables: dict[str, str] = {}
    for line in lines:
        name, equals, value = line.partition("=")
        if not name or not equals:
            raise InvalidArgumentError(f"invalid environment variable {line!r:.80}")
        variables[name] = value
    return variables


def mounts(messages: Iterable[specs_pb2.Mount]) -> tuple[Mount, ...]:
    """Convert SwarmKit's mount messages into mounts for the built-in runtime.

    Raises:
        UnimplementedError: one of them needs a container engine.
    """
    return tuple(map(_mount, messages))


def _mount(message: specs_pb2.Mount) -> Mount:
    if message.type not in {specs_pb2.MOUNT_TYPE_BIND, specs_pb2.MOUNT_TYPE_TMPFS}:
        raise UnimplementedError(
            f"volumes such as {message.source or message.target!r:.80} need a container engine"
            " and an image; mount a directory of the host instead"
        )
    return Mount(
        source=message.source,
        target=message.target,
        read_only=message.read_only,
        size=message.tmpfs_options.size_bytes,
        mode=message.tmpfs_options.mode,
    )


def limits(resources: types_pb2.Resources, pids: int) -> Limits:
    return Limits(memory=resources.memory_bytes, nano_cpus=resources.nano_cpus, pids=pids)
