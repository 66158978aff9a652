"""Hides registry passwords from schedulers, which read services and tasks but pull no images."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from manager.rpc.access import Caller
from swarm.api.docker.swarmkit import objects_pb2
from swarm.identity.certs import Role


def hide_passwords(objects: Iterable[Any], caller: Caller) -> list[Any]:
    """Clear the registry credentials in service and task messages if the caller is a scheduler.

    The messages are modified in place and returned.
    """
    messages = list(objects)
    identity = caller.peer.identity
    if identity is not None and identity.role is Role.SCHEDULER:
        for message in messages:
            for container in _containers(message):
                if container.pull_options.registry_auth:
                    container.pull_options.ClearField("registry_auth")
    return messages


def _containers(item: Any) -> Iterator[Any]:
    match item:
        case objects_pb2.Service():
            yield item.spec.task.container
            yield item.previous_spec.task.container
        case objects_pb2.Task():
            yield item.spec.container
