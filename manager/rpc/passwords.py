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
    found = list(objects)
    if caller.peer.identity is not None and caller.peer.identity.role is Role.SCHEDULER:
        for container in (container for each in found for container in _containers(each)):
            if container.pull_options.registry_auth:
                container.pull_options.ClearField("registry_auth")
    return found


def _containers(item: Any) -> Iterator[Any]:
    match item:
        case objects_pb2.Service():
            yield item.spec.task.container
            yield item.previous_spec.task.container
        case objects_pb2.Task():
            yield item.spec.container
