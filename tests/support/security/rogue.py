"""An attacker who controls a worker: with its keys, gossip accepts any record from him."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from agent.gossip import LOCAL, Gossip, GossipConfig, GossipKey
from agent.member.state import RunDirectory
from support.lab.cluster import Cluster
from swarm.contract import GOSSIP_KEYS, GOSSIP_PORT
from swarm.linux.netns import in_netns
from swarm.model import Network

Entry = tuple[str, str, bytes]
"""Table, key and value of a record."""


def ingress_network(cluster: Cluster) -> Network:
    """Return the network that all nodes are on."""
    with cluster.lab.client("m1") as client:
        return next(network for network in client.networks() if network.spec.ingress)


@contextmanager
def rogue(cluster: Cluster, worker: str, network: str, entries: Sequence[Entry]) -> Iterator[None]:
    """Publish records on a network from a worker, in one moment; leave afterwards."""
    lab = cluster.lab.state
    address, manager = lab.require(worker).address, lab.require("m1").address
    keys = [
        GossipKey(lamport=key.lamport_time, key=key.key)
        for key in RunDirectory(lab.run_dir(worker)).load_session().keys
        if key.subsystem == GOSSIP_KEYS
    ]
    config = GossipConfig(
        advertise_host=address,
        advertise_port=GOSSIP_PORT + 1,  # the agent has the other one
        bind_host=address,
        bind_port=GOSSIP_PORT + 1,
        timing=LOCAL,
    )
    published, finished = threading.Event(), threading.Event()

    async def attack() -> None:
        gossip = Gossip(config, keys=keys, rng=random.Random(), on_change=lambda _: None)
        running = asyncio.create_task(gossip.run())
        await gossip.ready()
        gossip.join_network(network)
        gossip.set_seeds([(manager, GOSSIP_PORT)])
        async with asyncio.timeout(20):
            while not any(each.syncs for each in gossip.networks()):  # noqa: ASYNC110  # as a user sees it
                await asyncio.sleep(0.02)
        for entry in entries:
            table, key, value = entry
            gossip.put(table, network, key, value)
        published.set()
        await asyncio.to_thread(finished.wait)
        await gossip.leave(2)
        running.cancel()

    def run() -> None:
        try:
            with in_netns(lab.netns(worker)):
                asyncio.run(attack())
        finally:
            published.set()

    with ThreadPoolExecutor(1) as pool:
        attacker = pool.submit(run)
        published.wait()
        try:
            yield
        finally:
            finished.set()
            attacker.result(30)
