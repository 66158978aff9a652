"""Holds the addresses that a Docker engine requests before it connects a container."""

from __future__ import annotations

import contextlib
import secrets
from typing import Final

from agent.networks.allocation import Allocations, allocated_addresses
from swarm.errors import SwarmError
from swarm.model import Task

RELEASE_SECONDS: Final = 5.0
"""Maximum time to wait for a preferred address to be released, in seconds."""


class Reservations:
    """Allocated addresses without an endpoint. A restart of the agent releases them."""

    def __init__(self, allocations: Allocations) -> None:
        self._allocations = allocations
        self._tasks: dict[str, Task] = {}
        self._names: set[str] = set()
        """The placeholder container ids of the allocation requests in progress."""
        self._preferred: dict[str, tuple[str, ...]] = {}

    def __contains__(self, task: Task) -> bool:
        name = task.spec.attachment and task.spec.attachment.container_id
        return task.id in self._tasks or name in self._names

    def prefer(self, network_id: str, addresses: tuple[str, ...]) -> None:
        """Set the preferred addresses for the next reservation that requests no specific ones."""
        self._preferred[network_id] = addresses

    async def obtain(
        self, network_id: str, addresses: tuple[str, ...]
    ) -> tuple[str, tuple[str, ...]]:
        """Allocate the given addresses, or any free ones if none are given.

        Returns:
            The id of the reservation, and the addresses in CIDR form, IPv4 first.

        Raises:
            SwarmError: see :meth:`Allocations.allocate`.
        """
        preferred = self._preferred.pop(network_id, ())
        if preferred and not addresses:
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

    async def is_of_running_task(self, network_id: str, ip: str, seconds: float) -> bool:
        return await self._allocations.is_of_running_task(network_id, ip, seconds)

    async def check(self, network: str, addresses: tuple[str, ...]) -> None:
        """Raise the error, if any, with which the managers refuse a container on a network."""
        await self._allocations.wait_released(RELEASE_SECONDS)
        reservation_id, _ = await self.obtain(network, addresses)
        try:
            await self._allocations.release_now(reservation_id)
        except BaseException:
            self.release(reservation_id)
            raise
        self.end(reservation_id)

    async def replace(
        self, reservation_id: str, network_id: str, addresses: tuple[str, ...]
    ) -> tuple[str, tuple[str, ...]]:
        """Release a reservation and obtain one for ``addresses``, which may overlap with it."""
        await self._allocations.release_now(reservation_id)
        self.end(reservation_id)
        return await self.obtain(network_id, addresses)

    def __getitem__(self, reservation_id: str) -> Task:
        return self._tasks[reservation_id]

    def end(self, reservation_id: str) -> None:
        """Forget a reservation whose addresses were released or taken over by an endpoint."""
        del self._tasks[reservation_id]

    def release(self, reservation_id: str) -> None:
        """Release a reservation's addresses, unless an endpoint has taken them over."""
        if reservation_id in self._tasks:
            self.end(reservation_id)
            self._allocations.release(reservation_id)
