"""Opens every connection to a container engine, so that none starts a stopped Docker by accident.

All functions raise OSError if the engine does not listen, or is to stay stopped
(:mod:`swarm.docker.activation`).
"""

from __future__ import annotations

import socket
from pathlib import Path

from swarm.docker import activation
from swarm.linux import peers
from swarm.net.sockets import connect_unix


async def connect(path: Path) -> socket.socket:
    """Return a new non-blocking connection to an engine."""
    await activation.admit(path)
    return await connect_unix(path)


def connect_blocking(path: Path, timeout: float) -> socket.socket:
    """Return a new connection to an engine, on which each operation has a time limit."""
    activation.admit_blocking(path, timeout)
    return _open(path, timeout)


def root_of(path: Path) -> Path:
    """Return an engine's root directory, as this process sees it. This blocks.

    It does not wait for a starting Docker, which needs our driver in that directory.
    """
    gate = activation.gate_of(path)
    if gate.root is None or not gate.service:  # The result for systemd's socket never changes.
        activation.must_wait(gate.ask())
        with _open(path, timeout=0) as sock:  # An engine that hangs may have a full backlog.
            gate.root = peers.root_of(sock)
    return gate.root


def _open(path: Path, timeout: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(timeout)
        sock.connect(str(path))
    except OSError:
        sock.close()
        raise
    return sock
