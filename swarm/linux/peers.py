"""Finds out about the process at the other end of a Unix socket."""

from __future__ import annotations

import os
import socket
import struct
from pathlib import Path


def root_of(client: socket.socket) -> Path:
    """Return the root directory of the process that serves a socket, as this process sees it.

    Docker may run in a mount namespace of its own, for example as a snap.
    """
    credentials = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    pid, _, _ = struct.unpack("3i", credentials)
    if pid == 0 or os.path.samestat(
        Path(f"/proc/{pid}/ns/mnt").stat(), Path("/proc/self/ns/mnt").stat()
    ):
        return Path("/")
    return Path(f"/proc/{pid}/root")


def below(root: Path, path: str) -> Path:
    """Return an absolute path of the engine as this process sees it, given the engine's root."""
    # /var/run is an absolute symbolic link, which would resolve outside that root.
    return root / path.replace("/var/run/", "/run/", 1).lstrip("/")
