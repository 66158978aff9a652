"""Gossip with real sockets on loopback addresses, as fast as possible."""

from __future__ import annotations

import asyncio
import gc
import random
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import uvloop

from agent.gossip import LOCAL, Gossip, GossipConfig, GossipKey, MemberState, TableChange, Timing
from support.gossip.simulation import visible_entries
from support.harness.ports import free_port
from support.waiting import until

NET, TABLE = "net-a", "endpoint_table"
FAST = replace(
    LOCAL,
    gossip_interval=0.02,
    table_interval=0.02,
    reap_interval=0.5,
    push_pull_interval=1.0,
    bulk_sync_interval=1.0,
    rejoin_interval=0.5,
    stream_timeout=20.0,
)
FAST_DETECTION = replace(FAST, probe_interval=0.1, probe_timeout=0.05, suspicion_max_mult=1)
"""Detects failures within half a second. On a busy machine, living members may be declared dead."""
LOOPS = [asyncio.new_event_loop, uvloop.new_event_loop]


def keys(first: int) -> list[GossipKey]:
    return [GossipKey(lamport=tag, key=bytes((tag,)) * 16) for tag in range(first, first + 3)]


@dataclass
class Service:
    gossip: Gossip
    task: asyncio.Task[None]
    changes: list[TableChange] = field(default_factory=list)

    @property
    def address(self) -> tuple[str, int]:
        return self.gossip._node.address

    def entries(self) -> dict[str, bytes]:
        """Return what readers see."""
        visible = visible_entries(self.gossip._node, TABLE, NET)
        return {key: entry.value for key, entry in visible.items()}

    def put(self, key: str, value: bytes) -> None:
        self.gossip.put(TABLE, NET, key, value)

    def state_of(self, other: Service) -> MemberState | None:
        states = {member.name: member.state for member in self.gossip.members()}
        return states.get(other.gossip.node_name)


def start(
    group: asyncio.TaskGroup,
    host: str,
    port: int,
    seeds: list[tuple[str, int]],
    timing: Timing = FAST,
) -> Service:
    """Start a service that joins the network; nothing is awaited."""
    config = GossipConfig(
        advertise_host=host, advertise_port=port, bind_host=host, bind_port=port, timing=timing
    )
    changes: list[TableChange] = []
    gossip = Gossip(config, keys=keys(5), rng=random.Random(1), on_change=changes.append)
    gossip.set_seeds(seeds)
    gossip.join_network(NET)
    return Service(gossip, group.create_task(gossip.run()), changes)


@asynccontextmanager
async def cluster(*hosts: str, timing: Timing = FAST) -> AsyncIterator[list[Service]]:
    """Run one service per address; the first one is the seed."""
    port = free_port()
    async with asyncio.TaskGroup() as group:
        services = [start(group, host, port, [(hosts[0], port)], timing) for host in hosts]
        for service in services:
            await service.gossip.ready()
        others = len(hosts) - 1
        try:
            await until(lambda: all(each.gossip.networks()[0].peers == others for each in services))
            yield services
        finally:
            for service in services:
                service.task.cancel()


def run(scenario: Callable[[], Coroutine[Any, Any, None]], loop: Any) -> None:
    """Run a scenario on an event loop, and fail if it leaves sockets open."""

    async def settled() -> None:
        await scenario()
        for _ in range(10):  # connections accepted at the last moment are closed in the next turns
            await asyncio.sleep(0)

    with warnings.catch_warnings():
        if loop is asyncio.new_event_loop:
            # CPython forgets connections that are accepted while the server closes (gh-109564).
            warnings.simplefilter("ignore", ResourceWarning)
        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(settled())
        gc.collect()
