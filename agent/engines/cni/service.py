"""Connects other container runtimes of this host while it is in a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog

from agent.engines.cni.files import RuntimeFiles
from agent.watched import Watched
from swarm.errors import HostError
from swarm.model import Network

CHECK_INTERVAL: Final = 60.0
"""Seconds until a runtime that has just been installed knows our networks."""


log = structlog.get_logger(component="cni")


class CniService:
    """Keeps the runtimes' configuration files up to date, for all attachable networks and those that tasks use."""

    def __init__(self, run_dir: Path, attachable: Watched[tuple[Network, ...] | None]) -> None:
        self._files = RuntimeFiles(run_dir)
        self._attachable = attachable
        self._provided: tuple[Network, ...] = ()
        self._writing = asyncio.Lock()

    async def run(self) -> None:
        """Run until cancelled; the files stay."""
        while True:
            if (written := self._attachable.value) is not None:
                try:
                    await self._write()
                except HostError as error:
                    log.warning("runtime.files.failed", reason=str(error))
            if self._attachable.value == written:
                await self._attachable.changed(CHECK_INTERVAL)

    async def provide(self, networks: Sequence[Network]) -> None:
        """Make these networks known to runtimes, attachable or not, in place of those of the previous call.

        Raises:
            HostError: a file cannot be written.
        """
        self._provided = tuple(networks)
        await self._write()

    async def _write(self) -> None:
        async with self._writing:
            networks = (*(self._attachable.value or ()), *self._provided)
            # Until the managers have listed the attachable networks, their files must stay.
            prune = self._attachable.value is not None
            try:
                await asyncio.to_thread(self._files.write, networks, prune=prune)
            except OSError as error:  # such as a read-only file system
                raise HostError(f"cannot write the runtimes' network files: {error}") from error
