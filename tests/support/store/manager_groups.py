"""Several managers in one process."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from swarm.api.docker.swarmkit import control_pb2
from swarm.identity.keystore import KeyStore

SwarmMaker = Callable[[Path], Any]
DEADLINE = 15.0


class Group:
    """Managers; the first one created the swarm."""

    def __init__(self, directory: Path, make: SwarmMaker) -> None:
        self.managers: list[Any] = []
        self._directory = directory
        self._make = make

    async def found(self) -> Any:
        """Start the first manager."""
        first = self._make(self._directory / "m0")
        self.managers.append(first)
        await first.start()
        return first

    async def admit(self) -> Any:
        """Issue a certificate and a configuration for another manager."""
        first = self.managers[0]
        made = self._make(self._directory / f"m{len(self.managers)}")
        engine = first.engine(f"m{len(self.managers)}", ours=True)
        await engine.join(first.cluster.root_ca.join_tokens.manager)
        KeyStore(made.state_dir / "certificates").save(engine.credentials)
        made.engines.append(engine)
        made.settings = {"mode": "join", "join_addrs": [each.target for each in self.managers]}
        self.managers.append(made)
        return made

    async def add(self) -> Any:
        """Start another manager and wait until it is a voter."""
        made = await self.admit()
        await made.start()
        return made

    def leader(self) -> Any:
        return next(m for m in self.running if status(m).leader_id == status(m).id)

    @property
    def running(self) -> list[Any]:
        return [each for each in self.managers if each._task is not None]

    @property
    def followers(self) -> list[Any]:
        leader = self.leader()
        return [each for each in self.running if each is not leader]

    async def close(self) -> None:
        for each in self.managers:
            await each.close()


def status(manager: Any) -> Any:
    return manager.manager.replication.status


async def names(manager: Any) -> set[str]:
    """Return the networks that a manager lists."""
    answer = await manager.control.ListNetworks(control_pb2.ListNetworksRequest(), timeout=DEADLINE)
    return {each.spec.annotations.name for each in answer.networks}
