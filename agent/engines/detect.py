"""Finds and identifies the container engine of this host.

Nothing here imports the HTTP library, so that a host without an engine never loads it.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

DOCKER: Final = Path("/run/docker.sock")
PODMAN: Final = Path("/run/podman/podman.sock")
SOCKETS: Final = (DOCKER, PODMAN)
"""Default Engine API sockets of Docker and Podman, in order of preference."""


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
