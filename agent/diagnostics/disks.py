"""The space on the file systems that hold the container engine's data."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from swarm.errors import SwarmError
from swarm.reports.facts import DiskFacts

if TYPE_CHECKING:
    from agent.engines.adapter import Adapter

TIMEOUT: Final = 2.0
"""Seconds for the engine and its file systems, both of which can hang."""


async def engine_disks(engine: Adapter | None) -> tuple[DiskFacts, ...]:
    """Return the disks of the engine that has answered last: a full one may have stopped it."""
    if engine is not None:
        with contextlib.suppress(SwarmError, TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                return await asyncio.to_thread(measure, engine.root, await engine.data_paths())
    return ()


def measure(root: Path, paths: Iterable[str]) -> tuple[DiskFacts, ...]:
    """Return each file system once, under the first of the paths that is on it."""
    disks: dict[int, DiskFacts] = {}
    for path in paths:
        with contextlib.suppress(OSError):
            local = root / path.lstrip("/") if root.exists() else Path(path)
            usage = os.statvfs(local)
            facts = DiskFacts(
                path=path,
                free=usage.f_bavail * usage.f_frsize,
                size=usage.f_blocks * usage.f_frsize,
                free_inodes=usage.f_favail,
                inodes=usage.f_files,
            )
            disks.setdefault(local.stat().st_dev, facts)
    return tuple(disks.values())
