"""Finds network namespaces whose processes have all exited, without asking a container engine."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from pathlib import Path

from agent.linux.sockets import listeners
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns


def empty_namespaces(paths: Collection[str]) -> set[str]:
    """Return the paths of those namespaces that have no process. This call blocks.

    A socket that listens on more than loopback counts as a process, which may be in a PID
    namespace that is not visible from here. A namespace whose file was removed has none.
    """
    if not paths:
        return set()
    # A full host has thousands of processes, for which pathlib takes longer than the kernel.
    pids = filter(str.isdecimal, os.listdir("/proc"))  # noqa: PTH208
    in_use = {_identity(f"/proc/{pid}/ns/net") for pid in pids}

    def is_empty(path: str) -> bool:
        identity = _identity(path)
        if identity is None:
            return _was_removed(Path(path))
        return identity not in in_use and not _has_server(path)

    return set(filter(is_empty, paths))


def _was_removed(path: Path) -> bool:
    """Return whether a file is missing from its directory.

    A missing directory proves nothing: it may have been reached through a process that has exited,
    such as an engine that restarts without its containers.
    """
    try:
        path.lstat()
    except OSError as error:
        return isinstance(error, FileNotFoundError) and _identity(path.parent) is not None
    return False


def _identity(path: str | Path) -> tuple[int, int] | None:
    try:
        status = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _has_server(netns: str) -> bool:
    with contextlib.suppress(SwarmError, OSError), in_netns(netns):
        return any(not listener.ip.is_loopback for listener in listeners())
    return False
