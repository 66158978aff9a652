"""Measures the free space on the file systems that hold the node's and the engine's data."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from swarm.errors import SwarmError
from swarm.reports.facts import DiskFacts
from swarm.util.disk import DiskQueue

if TYPE_CHECKING:
    from agent.engines.adapter import Adapter

TIMEOUT: Final = 2.0
"""Timeout in seconds for querying the engine and the file systems, all of which can hang."""


class DiskUsage:
    """Measures a node's file systems. One that hangs costs a query ``TIMEOUT`` at most."""

    def __init__(self) -> None:
        self._state_disk = DiskQueue()
        self._engine_disk = DiskQueue()

    async def of_state(self, state_dir: Path) -> DiskFacts | None:
        """Return the usage of the state directory's file system, or None if it does not answer."""

        def read() -> tuple[DiskFacts, ...]:
            # The directory may not exist outside a swarm.
            existing = next(filter(Path.exists, (state_dir, *state_dir.parents)))
            return measure(Path("/"), [str(existing)])

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT):
                return next(iter(await self._state_disk.run(read)), None)
        return None

    async def of_engine(self, engine: Adapter | None) -> tuple[DiskFacts, ...]:
        """Return the usage of an engine's file systems, or an empty tuple if that fails.

        Pass the last known engine even if it is down, because a full disk may have stopped it.
        """
        if engine is not None:
            with contextlib.suppress(SwarmError, TimeoutError):
                async with asyncio.timeout(TIMEOUT):
                    paths = await engine.data_paths()
                    return await self._engine_disk.run(measure, engine.root, paths)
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
