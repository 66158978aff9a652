"""Runs Docker's driver for as long as one set of networks runs."""

from __future__ import annotations

import asyncio
from pathlib import Path

from agent.engines import plugin
from agent.engines.docker_plugin import DockerPlugin
from agent.networks import Networks, NetworksGate
from agent.session.service import Session


class EngineService:
    def __init__(self, path: Path, *, networks: Networks, session: Session) -> None:
        self._gate, self._networks, self._session = NetworksGate(), networks, session
        inherited = plugin.inherited(plugin.socket_path(Path("/")))
        self._docker = DockerPlugin(path, self._gate, path.parent, inherited)
        self.withdraw = self._docker.networks.withdraw

    async def run(self) -> None:
        with self._gate.open(self._networks):
            await asyncio.gather(
                self._docker.run(), self._docker.connect(self._networks, self._session)
            )
