"""Keeps stopped containers stopped while a migration restarts dockerd.

A starting dockerd applies the policies ``always`` and ``on-failure`` even to containers that a user
has stopped. So their policies are turned off for that time.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http import HTTPStatus

from swarm.docker.client import EngineError
from swarmctl.migrate.docker import Docker


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartPolicy:
    """The restart policy of a stopped container."""

    container_id: str
    name: str
    max_retries: int


def read_policies(docker: Docker) -> tuple[RestartPolicy, ...]:
    """Return the policies under which a restart of dockerd could start a container."""
    policies = []
    for container in docker.containers(stopped=True):
        policy = container["HostConfig"]["RestartPolicy"]
        if container["State"]["Status"] == "exited" and policy["Name"] not in {"", "no"}:
            policies.append(
                RestartPolicy(
                    container_id=container["Id"],
                    name=policy["Name"],
                    max_retries=policy["MaximumRetryCount"],
                )
            )
    return tuple(policies)


def suspend_policies(docker: Docker, policies: Iterable[RestartPolicy]) -> None:
    for policy in policies:
        with _unless_removed():
            path = f"/containers/{policy.container_id}/update"
            docker.call("POST", path, {"RestartPolicy": {"Name": "no"}})


def restore_policies(docker: Docker, policies: Iterable[RestartPolicy]) -> None:
    """Revert :func:`suspend_policies`, except where a user has set another policy since."""
    for policy in policies:
        path = f"/containers/{policy.container_id}"
        with _unless_removed():
            if docker.call("GET", f"{path}/json")["HostConfig"]["RestartPolicy"]["Name"] == "no":
                original = {"Name": policy.name, "MaximumRetryCount": policy.max_retries}
                docker.call("POST", f"{path}/update", {"RestartPolicy": original})


@contextlib.contextmanager
def _unless_removed() -> Iterator[None]:
    try:
        yield
    except EngineError as error:
        if error.code != HTTPStatus.NOT_FOUND:
            raise
