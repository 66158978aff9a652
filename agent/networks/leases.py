"""Addresses that a Docker engine has asked for, before it connects a container with them."""

from __future__ import annotations

import contextlib
import secrets
from typing import Final

from agent.networks.allocation import Allocations, allocated_addresses
from swarm.errors import SwarmError
from swarm.model import Task

RELEASE_SECONDS: Final = 5.0
"""How long a preferred address waits for the release of the attachment that has had it."""


class Leases:
    """Allocated addresses without an endpoint. After a restart of the agent, they are released."""

    def __init__(self, allocations: Allocations) -> None:
        self._allocations = allocations
        self._tasks: dict[str, Task] = {}
        self._names: set[str] = set()
        """What managers know as the containers of the leases that are not allocated yet."""
        self._preferred: dict[str, tuple[str, ...]] = {}

    def __contains__(self, task: Task) -> bool:
        name = task.spec.attachment and task.spec.attachment.container_id
        return task.id in self._tasks or name in self._names

    def prefer(self, network_id: str, addresses: tuple[str, ...]) -> None:
        """Let the next lease that accepts any addresses try these first."""
        self._preferred[network_id] = addresses

    async def obtain(
        self, network_id: str, addresses: tuple[str, ...]
    ) -> tuple[str, tuple[str, ...]]:
        """Allocate certain addresses, or any if none are given.

        Returns:
            The id of the lease, and the addresses in CIDR form, IPv4 first.

        Raises:
            SwarmError: see :meth:`Allocations.allocate`.
        """
        if (preferred := self._preferred.pop(network_id, ())) and not addresses:
            await self._allocations.wait_released(RELEASE_SECONDS)
            with contextlib.suppress(SwarmError):
                return await self.obtain(network_id, preferred)
        name = secrets.token_hex(32)
        self._names.add(name)
        try:
            task = await self._allocations.allocate(network_id, name, addresses)
        finally:
            self._names.discard(name)
        self._tasks[task.id] = task
        return task.id, allocated_addresses(task.networks[0])

    async def replace(
        self, lease_id: str, network_id: str, addresses: tuple[str, ...]
    ) -> tuple[str, tuple[str, ...]]:
        """Exchange a lease for one with these addresses, of which it may have some; see :meth:`obtain`."""
        await self._allocations.release_now(lease_id)
        self.end(lease_id)
        return await self.obtain(network_id, addresses)

    def __getitem__(self, lease_id: str) -> Task:
        return self._tasks[lease_id]

    def end(self, lease_id: str) -> None:
        """Forget a lease: its addresses belong to an endpoint now, or are free again."""
        del self._tasks[lease_id]

    def release(self, lease_id: str) -> None:
        """Give the addresses back, unless an endpoint has them."""
        if lease_id in self._tasks:
            self.end(lease_id)
            self._allocations.release(lease_id)
