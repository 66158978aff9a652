"""Compatibility with 0.3 and earlier: only the run directory's mode protected its files."""

from __future__ import annotations

import contextlib
from pathlib import Path

from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET
from swarm.util.files import memory_dir


def protect_entries(run_dir: Path) -> None:
    """Make the entries of a private run directory private, before others may traverse it."""
    if not run_dir.exists() or run_dir.stat().st_mode & 0o077:
        return
    for entry in run_dir.glob("*"):
        if entry.name in {DAEMON_SOCKET, DOCKER_SOCKET} or entry == memory_dir(run_dir):
            continue
        with contextlib.suppress(OSError):
            if not entry.is_symlink():
                entry.chmod(entry.stat().st_mode & 0o700)
