"""Keeps the container runtimes' network configuration up to date while the host is in a swarm."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog

from agent.engines.cni.files import RuntimeFiles
from agent.engines.subnets import SharedSubnets
from agent.watched import Watched
from swarm.errors import HostError
from swarm.model import Network
from swarm.util.disk import on_disk

CHECK_INTERVAL: Final = 60.0
"""Polling interval for newly installed container runtimes, in seconds."""

READ_INTERVAL: Final = 10.0
"""Polling interval for the runtimes' own networks, in seconds. Podman's events may be disabled."""

log = structlog.get_logger(component="cni")


class CniService:
    """Maintains runtime configuration files for attachable networks and those used by tasks."""

    def __init__(
        self, run_dir: Path, attachable: Watched[tuple[Network, ...] | None], subnets: SharedSubnets
    ) -> None:
        self._files = RuntimeFiles(run_dir)
        self._attachable = attachable
        self._subnets = subnets
        self._provided: tuple[Network, ...] = ()
        self._writing = asyncio.Lock()

    async def run(self) -> None:
        """Update the configuration files until cancelled. They are left in place afterwards."""
        while True:
            written = self._wanted()
            await self.update()
            await self._read_until_outdated(written)

    def _wanted(self) -> object:
        return self._attachable.value, self._subnets.swarm.value

    async def _read_until_outdated(self, written: object) -> None:
        """Follow the runtimes' own networks until our files are due to be written again."""
        for _ in range(round(CHECK_INTERVAL / READ_INTERVAL)):
            await self.read()
            if await self._subnets.changes.until(lambda: self._wanted() != written, READ_INTERVAL):
                return

    async def read(self) -> None:
        """Read the subnets of the runtimes' own networks."""
        self._subnets.set_runtimes(await on_disk(self._files.local_subnets))

    async def update(self) -> None:
        """Write the files now, if the managers have listed the networks. Errors are logged."""
        if self._attachable.value is not None:
            try:
                await self._write()
            except HostError as error:
                log.warning("runtime.files.failed", reason=str(error))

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
                await on_disk(self._files.write, networks, prune=prune)
                if prune:
                    await on_disk(self._files.reserve, self._subnets.overlays)
            except OSError as error:  # such as a read-only file system
                raise HostError(f"cannot write the runtimes' network files: {error}") from error
