"""Redirects Docker's default socket, so that plain ``docker`` still sees the migrated swarm."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from swarm.contract import DOCKER_SOCKET, RUN_DIR
from swarm.errors import HostError, SwarmError
from swarmctl.docker_snap import snap_problem
from swarmctl.migrate.docker import DEFAULT_SOCKET, MOVED_SOCKET, Docker


def sees(docker: Docker) -> str:
    """Return the swarm role that Docker's default socket reports: ``manager`` or ``worker``.

    The result is empty if it reports no swarm, or belongs to another engine.
    """
    if not docker.is_own_socket(DEFAULT_SOCKET):
        return ""
    try:
        plain = Docker(DEFAULT_SOCKET)
        swarm = plain.swarm()
        if swarm["ControlAvailable"]:
            plain.nodes()
            return "manager"
    except SwarmError:
        return ""
    return "worker" if swarm["LocalNodeState"] == "active" else ""


def is_redirected(docker: Docker) -> bool:
    """Return whether our daemon has moved the engine's socket, to take its usual path."""
    return docker.path == Path(MOVED_SOCKET) or Path(MOVED_SOCKET).exists()


def can_redirect(docker: Docker) -> bool:
    """Return whether Docker's default socket can be redirected to our daemon.

    It must still belong to the engine, and systemd must be able to restart our daemon.
    """
    if not docker.is_own_socket(DEFAULT_SOCKET) or Path(MOVED_SOCKET).exists() or snap_problem():
        return False
    command = ["systemctl", "is-active", "--quiet", "swarm.service"]
    has_systemd = Path("/run/systemd/system").is_dir()
    return has_systemd and subprocess.run(command, check=False).returncode == 0


def will_serve_swarm(path: str, *, redirects: bool = False) -> bool:
    """Return whether a path leads to our socket, or will once the migration ``redirects`` it."""
    target = os.path.realpath(path)
    is_default = target == os.path.realpath(DEFAULT_SOCKET)
    return target == f"{RUN_DIR}/{DOCKER_SOCKET}" or (redirects and is_default)


def redirect(docker: Docker, *, on: bool) -> None:
    """Point Docker's default socket at our daemon, or back at the engine.

    The ``docker`` client is updated so that it keeps talking to the engine.
    """
    if Path(MOVED_SOCKET).exists() != on:
        setting = "on" if on else "off"
        command = [sys.executable, "-P", "-m", "swarmctl.cli.main", "docker-socket", setting]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise HostError(result.stderr.strip().removeprefix("Error: "))
    if Path(MOVED_SOCKET).exists():
        docker.path = Path(MOVED_SOCKET)
    else:
        docker.path = Path(DEFAULT_SOCKET)
