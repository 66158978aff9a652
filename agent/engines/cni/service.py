"""Connects other container runtimes of this host while it is in a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog

from agent.engines.cni.files import RuntimeFiles
from agent.session.service import Session
from swarm.errors import HostError, SwarmError, UnimplementedError
from swarm.model import Network

SOCKET: Final = "cni.sock"
"""In the run directory."""

CHECK_INTERVAL: Final = 60.0
"""Seconds until a runtime that has just been installed knows our networks."""

RETRY: Final = 1.0

log = structlog.get_logger(component="cni")


def runtime_files(run_dir: Path) -> RuntimeFiles:
    return RuntimeFiles(run_dir, run_dir / SOCKET)


class CniService:
    """Keeps the runtimes' configuration files up to date, for all attachable networks and those that tasks use."""

    def __init__(self, run_dir: Path, session: Session) -> None:
        self._session = session
        self._files = runtime_files(run_dir)
        self._attachable: tuple[Network, ...] | None = None
        self._provided: tuple[Network, ...] = ()
        self._changed = asyncio.Event()
        self._writing = asyncio.Lock()

    async def run(self) -> None:
        """Run until cancelled; the files stay."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow())
            group.create_task(self._keep_files())

    async def provide(self, networks: Sequence[Network]) -> None:
        """Make these networks known to runtimes, attachable or not, in place of those of the previous call.

        Raises:
            HostError: a file cannot be written.
        """
        self._provided = tuple(networks)
        await self._write()

    async def _follow(self) -> None:
        while True:
            await self._session.active()
            try:
                async for networks in self._session.watch_networks():
                    self._attachable = networks
                    self._changed.set()
            except UnimplementedError:
                # Docker's managers do not tell. With the plugin alone, users can configure networks themselves.
                self._attachable = ()
                self._changed.set()
                await asyncio.sleep(CHECK_INTERVAL)
            except SwarmError as error:
                log.info("networks.unfollowed", reason=str(error))
            await asyncio.sleep(RETRY)

    async def _keep_files(self) -> None:
        while True:
            try:
                async with asyncio.timeout(CHECK_INTERVAL):
                    await self._changed.wait()
            except TimeoutError:
                pass
            self._changed.clear()
            if self._attachable is not None:
                try:
                    await self._write()
                except HostError as error:
                    log.warning("runtime.files.failed", reason=str(error))

    async def _write(self) -> None:
        async with self._writing:
            networks = (*(self._attachable or ()), *self._provided)
            # Until the managers have listed the attachable networks, their files must stay.
            prune = self._attachable is not None
            try:
                await asyncio.to_thread(self._files.write, networks, prune=prune)
            except OSError as error:  # such as a read-only file system
                raise HostError(f"cannot write the runtimes' network files: {error}") from error
