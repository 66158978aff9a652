"""Gives long-lived servers access to the network subsystem, which starts and stops."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final

from agent.networks.networks import Networks
from agent.status import NodeStatus
from agent.watched import wait_for
from swarm.errors import UnavailableError

WAIT_SECONDS: Final = 10.0
"""Maximum time that calls wait for the network subsystem to start, in seconds.

After a reboot, it needs a manager.
"""

MAX_WAIT_SECONDS: Final = 50.0
"""The same limit while the start makes progress, as on a host with many containers.

It is shorter than the timeout of the CNI plugin.
"""

PROGRESS_POLL: Final = 1.0


class NetworksGate:
    """Provides the running :class:`Networks` instance, and lets callers wait for it.

    All calls share one deadline per outage. Docker starts its containers before it answers any
    client, so a separate wait for each container would multiply the delay at boot.

    Attributes:
        current: the running instance, or None.
        status: says why the networks do not run, and whether their start makes progress.
    """

    def __init__(self, status: NodeStatus) -> None:
        self.current: Networks | None = None
        self.status = status
        self._opened = asyncio.Event()
        self._deadline: float | None = None

    @contextlib.contextmanager
    def open(self, networks: Networks) -> Iterator[None]:
        """Make ``networks`` available to callers for the duration of the block."""
        self.current = networks
        self._deadline = None
        self._opened.set()
        try:
            yield
        finally:
            self.current = None
            self._opened.clear()

    async def wait(self) -> Networks | None:
        """Wait for the networks to start, and return them, or None on timeout.

        The deadline is :data:`WAIT_SECONDS` after the first call of an outage, or
        :data:`MAX_WAIT_SECONDS` for as long as the start makes progress.
        """
        if self.current is None:
            now = asyncio.get_running_loop().time
            self._deadline = self._deadline or now() + WAIT_SECONDS
            latest = self._deadline - WAIT_SECONDS + MAX_WAIT_SECONDS
            await wait_for(self._opened, self._deadline - now())
            while not self._opened.is_set() and self.status.is_starting_networks and now() < latest:
                await wait_for(self._opened, PROGRESS_POLL)
        return self.current

    async def require(self) -> Networks:
        """Return the networks, after waiting like :meth:`wait`.

        Raises:
            UnavailableError: the networks did not start in time.
        """
        networks = await self.wait()
        if networks is None:
            reason = self.status.why_no_networks
            raise UnavailableError(f"the swarm's networks are not available: {reason}")
        return networks
