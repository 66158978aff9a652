"""Keeps the container runtimes' network configuration up to date while the host is in a swarm."""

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
"""Polling interval for newly installed container runtimes, in seconds."""


log = structlog.get_logger(component="cni")


class CniService:
    """Maintains runtime configuration files for attachable networks and those used by tasks."""

    def __init__(self, run_dir: Path, attachable: Watched[tuple[Network, ...] | None]) -> None:
        self._files = RuntimeFiles(run_dir)
        self._attachable = attachable
        self._provided: tuple[Network, ...] = ()
        self._writing = asyncio.Lock()

    async def run(self) -> None:
        """Update the configuration files until cancelled. They are left in place afterwards."""
        while True:
            if (written := self._attachable.value) is not None:
                try:
                    await self._write()
                except HostError as error:
                    log.warning("runtime.files.failed", reason=str(error))
            if self._attachable.value == written:
                await self._attachable.changed(CHECK_INTERVAL)

    async def provide(self, networks: Sequence[Network]) -> None:
        """Set the networks that runtimes can use in addition to the attachable ones.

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
