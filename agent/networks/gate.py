"""Gives servers that outlive this node's networks access to them while they are running."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from agent.networks.networks import Networks
from agent.watched import wait_for
from swarm.errors import UnavailableError

WAIT_SECONDS: Final = 10.0
"""How long calls wait for networks that are starting. After a reboot, they need a manager."""


class NetworksGate:
    """Hands out the networks while they run.

    All calls share one wait per outage. Docker starts its containers before it answers any client, so a wait for each
    container would delay the host's boot by their number.

    Attributes:
        current: None while the networks do not run.
        problem: returns why they do not, as the end of a sentence.
    """

    def __init__(self, problem: Callable[[], str] = lambda: "the daemon is starting") -> None:
        self.current: Networks | None = None
        self.problem = problem
        self._opened = asyncio.Event()
        self._deadline: float | None = None

    @contextlib.contextmanager
    def open(self, networks: Networks) -> Iterator[None]:
        """Hand out these networks, which are ready, until the block ends."""
        self.current, self._deadline = networks, None
        self._opened.set()
        try:
            yield
        finally:
            self.current = None
            self._opened.clear()

    async def wait(self) -> Networks | None:
        """Return the networks, or None if they have not started within :data:`WAIT_SECONDS` of the first call."""
        if self.current is None:
            now = asyncio.get_running_loop().time()
            self._deadline = self._deadline or now + WAIT_SECONDS
            await wait_for(self._opened, self._deadline - now)
        return self.current

    async def require(self) -> Networks:
        """Return the networks, after waiting like :meth:`wait`.

        Raises:
            UnavailableError: they do not run.
        """
        networks = await self.wait()
        if networks is None:
            raise UnavailableError(f"the swarm's networks are not available: {self.problem()}")
        return networks
