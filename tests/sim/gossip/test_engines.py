"""Our nodes beside nodes that behave like stock engines.

The interop tests run real engines. Here, what engines forget, forge and reject is combined with
packet loss and partitions.
"""

from __future__ import annotations

import pytest
from support.gossip.simulation import Host, Simulation

from agent.gossip import ChangeKind
from agent.gossip.networkdb.nodes import NodeRecord, NodeRecordState
from agent.gossip.networkdb.tables import TableEntry
from agent.gossip.networkdb.wire import NetworkEvent


def behave_like_an_engine(host: Host, *, forging: bool) -> None:
    """Behave like Docker up to 28.5, which forges tombstones, or like 29."""
    db = host.node.db
    state = db.state
    original = db._attach

    def forget_failed(node: NodeRecord) -> None:
        state.nodes.set_state(node, NodeRecordState.FAILED, state.timers.now)
        node.retry_at = state.timers.now
        for network, key, _ in state.tables.owned_by(node.name):
            state.tables.remove(network, key)
        state.nodes.detach_all(node)

    def attach(event: NetworkEvent, data: bytes | None = None) -> bool:
        node = state.nodes.get(event.node)
        if node is not None and node.state is not NodeRecordState.ACTIVE:
            return False
        entries = dict(state.tables.network(event.network))
        new = original(event, data)
        if new and forging and not event.joining:
            for key, entry in entries.items():
                if entry.owner == event.node:
                    state.tables.set(event.network, key, tombstone(entry))
        return new

    db._node_failed = forget_failed
    db._attach = attach
    db._defer = lambda *args: None
    db.bulk_syncs._network_events = lambda *args: []
    db.bulk_syncs._compare = lambda pending: None
    db.publisher.announce_soon = lambda **options: None
    db.publisher._republish = lambda *args: None


def tombstone(entry: TableEntry) -> TableEntry:
    """Return a tombstone with the owner's last event time, which only the owner may write."""
    return TableEntry(
        owner=entry.owner, time=entry.time, value=entry.value, deleted=True, reap_at=1e9
    )


def mixed_cluster(sim: Simulation, *, forging: bool) -> list[Host]:
    """Start six hosts, of which every second one behaves like an engine."""
    hosts = sim.start_hosts(6)
    for host in hosts[1::2]:
        behave_like_an_engine(host, forging=forging)
    for host in hosts:
        sim.join(host, "net")
        sim.put(host, "net", host.address, b"v")
    return hosts


@pytest.mark.parametrize("forging", [True, False])
def test_partition_between_ours_and_engines_heals(seed: int, forging: bool) -> None:
    sim = Simulation(seed)
    hosts = mixed_cluster(sim, forging=forging)
    sim.converge(30.0)
    sim.partition(hosts[::2], hosts[1::2])
    sim.run(45.0)
    sim.put(hosts[0], "net", "meanwhile", b"x")
    sim.heal()
    sim.converge(90.0)


@pytest.mark.parametrize("forging", [True, False])
def test_forged_tombstones_do_not_delete_entries_after_a_rejoin(seed: int, forging: bool) -> None:
    sim = Simulation(seed, loss=0.2)
    host = mixed_cluster(sim, forging=forging)[2]
    sim.run(20.0)
    for _ in range(6):
        sim.quit(host, "net")
        sim.run(sim.rng.random() * 0.4)
        sim.join(host, "net")
        sim.put(host, "net", host.address, b"v")
        sim.run(sim.rng.random())
    sim.loss = 0.0
    sim.converge(120.0)


def test_forged_tombstone_of_a_current_entry_is_corrected(seed: int) -> None:
    sim = Simulation(seed)
    ours, engine = mixed_cluster(sim, forging=True)[:2]
    sim.converge(30.0)
    tables = engine.node.db.state.tables
    ((network, key, entry),) = tables.owned_by(ours.node.name)
    tables.set(network, key, tombstone(entry))
    assert [change.kind for change in engine.node.take_changes()] == [ChangeKind.DELETE]
    engine.replica.pop((network, key.table, key.key))
    sim.converge(150.0)
