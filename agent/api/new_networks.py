"""Orders the creation of an overlay network with that of local networks on the same host.

Subnets normally travel between the managers and a node's engines in the background. That is too
slow for a client such as Compose, which creates both kinds of network in quick succession.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from agent.member.member import Member
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2
from swarm.errors import SwarmError
from swarm.model import Network

EXCHANGE_SECONDS: Final = 3.0
"""Longest wait for the exchange of subnets, before and after a network is created."""


async def create_network(member: Member, forward: Callable[[], Awaitable[bytes]]) -> bytes:
    """Report this host's subnets, ``forward`` the call to the manager, and reserve the new ones."""
    running = member.running
    if running is None or running.networks is None:
        return await forward()
    await _briefly(running.report_subnets())
    response = await forward()
    created = control_pb2.CreateNetworkResponse.FromString(response).network
    await _briefly(running.reserve_subnets(codec.decode(Network, created)))
    return response


async def _briefly(step: Awaitable[None]) -> None:
    """Wait briefly for a step, and ignore its failure: it also runs in the background."""
    with contextlib.suppress(TimeoutError, SwarmError):
        async with asyncio.timeout(EXCHANGE_SECONDS):
            await step
