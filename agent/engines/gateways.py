"""Chooses whether a Docker container reaches the outside through Docker's bridge or ``gw0``.

Users' firewall rules name the bridge, so it is used until it is nearly full. Further containers
*overflow* to ``gw0``, except for those whose ports Docker publishes, which it can only do there.
The bridge is full when its ports or its addresses run out. Each container takes one of each.

Source: moby ``libnetwork/default_gateway.go`` and ``libnetwork/resolver.go``.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from agent.dns import resolvconf
from agent.engines.links import has_default_route
from agent.linux.bridge_ports import MAX_PORTS, count_ports, prefix_length
from agent.networks import Attachment
from agent.watched import Changes
from swarm.errors import ExhaustedError, HostError
from swarm.linux.netns import netns_exists
from swarm.reports.overlaps import GATEWAY_BRIDGE
from swarm.reports.problems import Problem
from swarm.util.files import read_json

SHARED_PORTS: Final = 1000
"""Number of the bridge's ports that any container may take. The rest are for published ports."""

RESERVED_PERCENT: Final = 10
"""Largest share of a small bridge's addresses that is kept for published ports, rounded up."""

PROMISE_SECONDS: Final = 60.0
"""Seconds for which a port is set aside for a container, in case dockerd never reports back."""

RECOUNT_SECONDS: Final = 10.0
"""Longest wait for starting containers to take their ports, when the exact number matters."""

OVERFLOW: Final = Problem(
    text=f"some containers bypass {GATEWAY_BRIDGE}, because it was nearly full when they started, "
    "so firewall rules for that bridge or its subnet do not apply to them",
    remedy="copy such rules for the interfaces gw+",
)

_PORT_MAP: Final = "com.docker.network.portmap"

log = structlog.get_logger(component="engines")


BridgeReader = Callable[[], Awaitable[tuple[int, int | None]]]
"""The signature of :func:`read_bridge`."""


class GatewayAddresses(NamedTuple):
    """What dockerd has reported about the addresses of its gateway bridge. None means unknown.

    Attributes:
        assignable: the number that containers can get, which ``--ip-range`` may limit.
        pool_prefix: the longest prefix that the bridge can get, if it has yet to be created.
    """

    assignable: int | None = None
    pool_prefix: int | None = None

    def capacity(self, prefix: int | None) -> int:
        """Return how many containers fit on the bridge, given the length of its actual prefix.

        That is known even while dockerd restores its containers, and answers no requests.
        """
        host_bits = 32 - (prefix or self.pool_prefix or 0)
        in_subnet = (1 << host_bits) - 3  # without the first, the last and the gateway
        return min(MAX_PORTS, max(in_subnet, 1), self.assignable or MAX_PORTS)


def shared_part(capacity: int) -> int:
    """Return how many containers without published ports may use a bridge of some capacity."""
    return capacity - min(MAX_PORTS - SHARED_PORTS, math.ceil(capacity * RESERVED_PERCENT / 100))


async def read_bridge() -> tuple[int, int | None]:
    """Return the number of ports that Docker's gateway bridge has now, and its prefix length."""
    try:
        return await asyncio.to_thread(
            lambda: (count_ports(GATEWAY_BRIDGE), prefix_length(GATEWAY_BRIDGE))
        )
    except OSError as error:
        raise HostError(f"cannot read the ports of {GATEWAY_BRIDGE}: {error.strerror}") from error


class GatewayBridge:
    """Shares out the ports of Docker's gateway bridge.

    dockerd takes a port only after ``Join`` is answered, so until then it counts as promised.
    """

    def __init__(self, read: BridgeReader, addresses: Callable[[], GatewayAddresses]) -> None:
        self._read = read
        self._addresses = addresses
        self._capacity = MAX_PORTS  # at the last count
        self._promised: dict[str, float] = {}  # the times of expiry, by endpoint ID
        self._changes = Changes()
        self._counting = asyncio.Lock()
        self._is_overflowing = False

    async def overflows(
        self, endpoint_id: str, netns: str, options: object, others: Sequence[Attachment]
    ) -> bool:
        """Return whether a container that joins a network with outbound access gets ``gw0``.

        ``options`` are those of dockerd's call, and ``others`` the container's endpoints on other
        such networks.

        Raises:
            ExhaustedError: the container needs the bridge, which is full.
        """
        if others:
            return any(other.is_overflow for other in others)
        if isinstance(options, Mapping) and options.get(_PORT_MAP):
            if not await self._promise(endpoint_id, publishes=True):
                await _refuse(netns, self._capacity)
            return False
        overflows = not await self._promise(endpoint_id, publishes=False)
        if overflows and not self._is_overflowing:
            log.warning("gateway.overflow", endpoint=endpoint_id[:12], text=str(OVERFLOW))
        self._is_overflowing = overflows
        return overflows

    def settled(self, endpoint_id: str) -> None:
        """Record that dockerd has taken the port for an endpoint, or never will."""
        if self._promised.pop(endpoint_id, None) is not None:
            self._changes.notify()

    async def _promise(self, endpoint_id: str, *, publishes: bool) -> bool:
        """Set a port aside, unless the bridge has no room for this kind of container."""
        now = asyncio.get_running_loop().time
        deadline = now() + RECOUNT_SECONDS
        async with self._counting:
            while True:
                self._promised = {id_: end for id_, end in self._promised.items() if end > now()}
                promised = len(self._promised)
                used, prefix = await self._read()
                self._capacity = self._addresses().capacity(prefix)
                limit = self._capacity if publishes else shared_part(self._capacity)
                if used + promised < limit:
                    self._promised[endpoint_id] = now() + PROMISE_SECONDS
                    return True
                if used >= limit:
                    return False
                # Some of the promised ports may be in use already, and so count twice.
                if not await self._await_fewer_promises(promised, deadline - now()):
                    return False

    async def _await_fewer_promises(self, count: int, seconds: float) -> bool:
        return await self._changes.until(lambda: len(self._promised) < count, seconds)


async def _refuse(netns: str, capacity: int) -> None:
    """Explain that the bridge is full, unless one of Docker's own networks is the way out."""
    state = f"has reached Linux's limit of {MAX_PORTS} ports"
    remedy = "stop a container on that bridge"
    if capacity < MAX_PORTS:
        state = f"has used all of its {capacity} addresses"
        remedy += ", create it again with a larger subnet"
    reason = (
        f"{GATEWAY_BRIDGE} {state}, and Docker needs one to publish a container's ports: "
        f"{remedy}, use another node, or publish the ports of a service in ingress mode"
    )
    if not netns_exists(netns):  # Engines before Docker 28 do not show the other networks yet.
        log.warning("gateway.full", reason=reason)
    elif not await asyncio.to_thread(has_default_route, netns):
        raise ExhaustedError(reason)


def inherited_servers(root: Path, container_dir: Path) -> tuple[str, ...]:
    """Return the name servers in dockerd's resolv.conf, or none for a container with ``--dns``.

    Docker's resolver asks them only if Docker provides the gateway, so the agent has to. This call
    blocks. It reads dockerd's files, because a starting container cannot be inspected.
    """
    with contextlib.suppress(HostError):
        settings = read_json(container_dir / "hostconfig.json")
        if isinstance(settings, Mapping) and settings.get("Dns"):
            return ()
    return resolvconf.name_servers(root / "etc/resolv.conf")
