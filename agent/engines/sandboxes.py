"""Notices the network namespaces that dockerd sets up, before their containers' commands run.

dockerd mounts each one, which it calls a sandbox, on a file in one directory. Its events come too
late to prepare a container, and it answers no inspection while the container starts.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from agent.engines.adapter import PING_SECONDS
from agent.engines.docker import Docker
from agent.lifecycle.processes import readable
from agent.linux.init_process import CONTAINER_ID
from swarm.docker import process
from swarm.linux import libc
from swarm.linux.peers import below
from swarm.util.disk import on_disk

MOUNT_ATTEMPTS: Final = 100
MOUNT_PAUSE: Final = 0.002
"""Seconds between two checks whether dockerd has mounted a namespace on its new file."""


async def watch(docker: Docker, created: Callable[[Path], object]) -> None:
    """Call ``created`` with the path of each new sandbox, until cancelled.

    Raises:
        HostError, OSError: the directory cannot be found or watched.
    """
    directory = await on_disk(_directory, docker)
    descriptor = libc.inotify(directory, libc.IN_CREATE)
    try:
        known = set(directory.iterdir())
        while True:
            await readable(descriptor)
            os.read(descriptor, 1 << 16)
            current = set(directory.iterdir())
            for path in current - known:
                created(path)
            known = current
    finally:
        os.close(descriptor)


def _directory(docker: Docker) -> Path:
    proc = Path(f"/proc/{process.answering_process(docker.path, PING_SECONDS)}")
    directory = below(docker.root, f"{process.exec_root(proc)}/netns")
    directory.mkdir(mode=0o755, exist_ok=True)  # dockerd does so for its first container
    return directory


def container_in(sandbox: Path) -> str:
    """Return the ID of the container in a new sandbox, or "" if it is unknown. This call blocks."""
    namespaces = Path("/proc/self/ns/net").stat().st_dev
    with contextlib.suppress(OSError):
        for _ in range(MOUNT_ATTEMPTS):
            mounted = sandbox.stat()
            if mounted.st_dev == namespaces:
                return _container_with(f"net:[{mounted.st_ino}]")
            time.sleep(MOUNT_PAUSE)
    return ""


def _container_with(namespace: str) -> str:
    pids = [int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit()]
    for pid in sorted(pids, reverse=True):  # the process is one of the newest
        with contextlib.suppress(OSError):
            if str(Path(f"/proc/{pid}/ns/net").readlink()) != namespace:
                continue
            if ids := CONTAINER_ID.findall(Path(f"/proc/{pid}/cgroup").read_text()):
                return str(ids[-1])
    return ""
