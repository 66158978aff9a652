"""Finds the container engine of this host.

Nothing here imports the HTTP library, so that a host without an engine never loads it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

DOCKER: Final = Path("/run/docker.sock")
PODMAN: Final = Path("/run/podman/podman.sock")
SOCKETS: Final = (DOCKER, PODMAN)
"""Where Docker and Podman serve the Engine API, the preferred one first."""

TASK_LABEL: Final = "com.docker.swarm.task.id"
"""Label of the containers that belong to service tasks."""

TASK_OPTION: Final = "overswarm.task"
"""Driver option by which a task's container claims the task's addresses."""


def find_engine(chosen: Path | None = None) -> Path | None:
    """Return the socket of this host's engine, None if there is none now.

    An engine may be installed or started at any time, so ask again when one is needed.

    Args:
        chosen: the daemon's option ``--engine``; only this socket is considered then.
    """
    candidates = SOCKETS if chosen is None else (chosen,)
    return next((path for path in candidates if path.is_socket()), None)
