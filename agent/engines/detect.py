"""Finds and identifies the container engine of this host.

Nothing here imports the HTTP library, so that a host without an engine never loads it.
"""

from __future__ import annotations

import os
import socket
import struct
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

DOCKER: Final = Path("/run/docker.sock")
PODMAN: Final = Path("/run/podman/podman.sock")
SOCKETS: Final = (DOCKER, PODMAN)
"""Default Engine API sockets of Docker and Podman, in order of preference."""

TASK_LABEL: Final = "com.docker.swarm.task.id"
"""Label of the containers that belong to service tasks."""

TASK_OPTION: Final = "overswarm.task"
"""Driver option by which a task's container claims the task's addresses."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineVersion:
    """The kind and version of a container engine. ``api`` is its newest API version."""

    api: tuple[int, ...]
    podman: bool = False
    release: str = ""

    @property
    def has_start_interval(self) -> bool:
        """Whether the engine runs health checks at their start interval."""
        return not self.podman and self.api >= (1, 44)


class Event(NamedTuple):
    """An engine event about a container or a network."""

    kind: str
    action: str
    id: str
    member: str = ""
    """The ID of the container that a network has gained or lost, if any."""


def find_engine(chosen: Path | None = None) -> Path | None:
    """Return the socket path of this host's container engine, or None if there is none.

    Do not cache the result, because an engine may be installed or started at any time.

    Args:
        chosen: the daemon's option ``--engine``; only this socket is considered then.
    """
    candidates = SOCKETS if chosen is None else (chosen,)
    return next((path for path in candidates if path.is_socket()), None)


def below(root: Path, path: str) -> Path:
    """Return an absolute path of the engine as this process sees it, given the engine's root."""
    # /var/run is an absolute symbolic link, which would resolve outside that root.
    return root / path.replace("/var/run/", "/run/", 1).lstrip("/")


def root_of(path: Path) -> Path:
    """Return the root directory of the process that serves a socket, as this process sees it.

    Docker may run in a mount namespace of its own, for example as a snap.

    Raises:
        OSError: no process is listening on the socket.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        client.setblocking(False)  # an engine that hangs may have a full backlog
        client.connect(str(path))
        credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    pid, _, _ = struct.unpack("3i", credentials)
    if pid == 0 or os.path.samestat(
        Path(f"/proc/{pid}/ns/mnt").stat(), Path("/proc/self/ns/mnt").stat()
    ):
        return Path("/")
    return Path(f"/proc/{pid}/root")
