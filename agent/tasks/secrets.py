"""Secrets and configs as files for containers.

They are in memory, in ``/dev/shm``, and only while their task has a container. Engines that run in a mount namespace of
their own see this directory, too.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Collection, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from agent.engines.userns import IdMap
from swarm.api.docker.swarmkit import specs_pb2
from swarm.errors import InvalidArgumentError, PreconditionError, UnimplementedError
from swarm.files import memory_dir

SECRETS: Final = PurePosixPath("/run/secrets")
"""Where containers find secrets whose target is only a name."""


class TaskFiles:
    """The files of one task.

    Args:
        run_dir: the daemon's run directory.
        key: identifies the task on this host.
        read: returns the data of a secret or config; None if managers have not sent it.
    """

    def __init__(self, run_dir: Path, key: str, read: Callable[[str, str], bytes | None]) -> None:
        self._directory = memory_dir(run_dir) / key
        self._read = read

    def write(self, spec: specs_pb2.ContainerSpec, users: IdMap, groups: IdMap) -> dict[str, Path]:
        """Write what a container needs, for its users and groups; return the files by their path in the container.

        Raises:
            PreconditionError: the managers have not sent a file.
        """
        found = {}
        for number, (kind, file_id, name, target) in enumerate(_references(spec)):
            data = self._read(kind, file_id)
            if data is None:
                raise PreconditionError(f"{kind} {name} is not available on this node")
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.chown(
                self._directory, users.on_host(0), groups.on_host(0)
            )  # that user mounts the files
            path = self._directory / str(number)
            path.unlink(missing_ok=True)
            with os.fdopen(
                os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb"
            ) as file:
                file.write(data)
                os.fchown(
                    file.fileno(), users.on_host(_id(target.uid)), groups.on_host(_id(target.gid))
                )
                os.fchmod(file.fileno(), target.mode & 0o777)
            found[str((SECRETS if kind == "secret" else PurePosixPath("/")) / target.name)] = path
        return found

    def remove(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)


def remove_others(run_dir: Path, keys: Collection[str]) -> None:
    """Remove the files of all other tasks. Nothing else refers to them once somebody has removed their container."""
    for directory in memory_dir(run_dir).glob("*"):
        if directory.name not in keys:
            shutil.rmtree(directory, ignore_errors=True)


def _references(
    spec: specs_pb2.ContainerSpec,
) -> Iterator[tuple[str, str, str, specs_pb2.FileTarget]]:
    """Yield kind, id, name and target of the secrets and configs of a container."""
    for secret in spec.secrets:
        yield "secret", secret.secret_id, secret.secret_name, secret.file
    for config in spec.configs:
        if not config.HasField("file"):
            raise UnimplementedError(f"config {config.config_name} is not a file for the container")
        yield "config", config.config_id, config.config_name, config.file


def _id(text: str) -> int:
    """Parse the owner of a file; only the image knows names of users."""
    if text and not text.isdecimal():
        raise InvalidArgumentError(f"the owner {text!r} of a secret or config is not a number")
    return int(text or 0)
