"""Measures the free space on the file systems that hold the container engine's data."""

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
"""Timeout in seconds for querying the engine and its file systems, both of which can hang."""


async def engine_disks(engine: Adapter | None) -> tuple[DiskFacts, ...]:
    """Return the usage of an engine's file systems, or an empty tuple if that fails.

    Pass the last known engine even if it is down, because a full disk may have stopped it.
    """
    if engine is not None:
        with contextlib.suppress(SwarmError, TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                return await asyncio.to_thread(measure, engine.root, await engine.data_paths())
    return ()


def measure(root: Path, paths: Iterable[str]) -> tuple[DiskFacts, ...]:
    """Return the usage of the file systems that contain ``paths``, listing each only once."""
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
