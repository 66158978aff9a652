"""Takes over, in the background, what a previous agent has left and no request has needed yet."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

import structlog

from agent.dataplane import Dataplane
from agent.dataplane.takeover import CONTAINERS_PER_STEP
from agent.networks.networks import Networks
from agent.networks.operations import Operations
from swarm.timing import RETURN_HOLD

MAX_YIELD: Final = 0.5
"""Seconds for which each step waits for requests to end, so that they cannot starve it."""

LULL: Final = 2.0
"""Seconds without a request, after which those that the restart has held up count as served."""

MAX_HEAD_START: Final = RETURN_HOLD
"""Seconds after the return to gossip for which these requests may delay the first step.

A node puts off its own work only for as long as its peers prefer other backends.
"""

log = structlog.get_logger(component="networks")


class BackgroundTakeover:
    """Goes through the networks and containers in small steps, which give way to requests."""

    def __init__(self, networks: Networks, dataplane: Dataplane, operations: Operations) -> None:
        self._networks = networks
        self._local = networks.local
        self._dataplane = dataplane
        self._operations = operations

    async def run(self) -> None:
        """Take over everything that is left, and return."""
        started = time.monotonic()
        if len(self._containers()) > CONTAINERS_PER_STEP:  # Fewer delay nothing.
            self._local.caught_up.clear()
        async with asyncio.TaskGroup() as group:  # A stall of one must not stop the other.
            head_start = group.create_task(self._give_head_start())
            group.create_task(self._take_over_dns(head_start))
            group.create_task(self._take_over_networks(head_start))
        self._local.taken_over.set()
        log.info("takeover.finished", seconds=round(time.monotonic() - started, 1))

    async def _give_head_start(self) -> None:
        """Wait until the node serves, and has caught up with its requests.

        A container's start consists of many calls, between which the steps would take the CPU.
        """
        await self._local.restored.wait()
        if self._networks.is_catching_up:
            await self._local.may_announce.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MAX_HEAD_START):
                    await self._operations.lull(LULL)
            self._local.caught_up.set()

    async def _take_over_dns(self, head_start: asyncio.Task[None]) -> None:
        """Answer on all inherited sockets, and then check the containers' redirects.

        The first part gives way to nothing, because the keeper does not learn of new names.
        """
        await self._networks.editor.refresh_dns_of(self._containers())
        self._networks.dns.restored()
        await head_start
        containers = self._containers()
        for start in range(0, len(containers), CONTAINERS_PER_STEP):
            await self._operations.idle(MAX_YIELD)
            batch = containers[start : start + CONTAINERS_PER_STEP]
            await self._networks.editor.refresh_dns_of(batch)

    def _containers(self) -> list[str]:
        attachments = (*self._local.attachments(), *self._local.lans.attachments())
        return list(dict.fromkeys(own.container_id for own in attachments))

    async def _take_over_networks(self, head_start: asyncio.Task[None]) -> None:
        """Check the routers and their services, and then the interfaces in the containers."""
        await head_start
        for network in self._local.in_use():
            await self._operations.idle(MAX_YIELD)
            await self._local.balancer.take_over(network.id)
        while True:
            await self._operations.idle(MAX_YIELD)
            report = await self._dataplane.continue_takeover()
            for endpoint_id in self._local.apply_report(report):
                self._operations.start(self._networks.detacher.detach(endpoint_id))
            if not report.pending:
                return
