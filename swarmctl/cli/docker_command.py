"""Finds the docker command, which interprets stack files."""

from __future__ import annotations

import os
import shutil
from typing import Final

from swarm.errors import HostError

_CONNECTION_VARIABLES: Final = (
    "DOCKER_CONTEXT",
    "DOCKER_TLS",
    "DOCKER_TLS_VERIFY",
    "DOCKER_CERT_PATH",
)


def find_docker() -> str:
    """Return the path of the ``docker`` program, or raise HostError if it is not installed."""
    docker = shutil.which("docker")
    if docker is None:
        raise HostError(
            "stacks need the docker command: install Docker's client (no engine is needed on this"
            " host)"
        )
    return docker


def docker_environment() -> dict[str, str]:
    """Return our environment without the variables that would override ``DOCKER_HOST``."""
    return {name: value for name, value in os.environ.items() if name not in _CONNECTION_VARIABLES}
