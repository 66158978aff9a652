"""Nodes find the managers they were given as seeds, whatever happens to these."""

from __future__ import annotations

import pytest
from support.gossip.simulation import PORT, Simulation

from agent.gossip import LAN
from agent.gossip.networkdb.wire import BulkSync, encode

SEED = "10.0.0.1"


def count_joins(host: object, sim: Simulation) -> list[tuple[float, str]]:
    """Return a list to which every attempt to join an address is appended."""
    joins: list[tuple[float, str]] = []
    db = host.node.db  # type: ignore[attr-defined]
    join = db.join
    db.join = lambda address, port: (joins.append((sim.now, address)), join(address, port))
    return joins


def test_seeds_of_two_clusters_make_them_one(seed: int) -> None:
    sim = Simulation(seed)
    one = [sim.start(f"10.0.1.{n}", seeds=["10.0.1.1"]) for n in (1, 2)]
    other = [sim.start(f"10.0.2.{n}", seeds=["10.0.2.1"]) for n in (1, 2)]
    sim.run(5.0)
    assert {len(host.node.swim.members) for host in (*one, *other)} == {2}
    bridge = sim.start("10.0.3.1", seeds=["10.0.1.1", "10.0.2.1"])
    for host in (*one, *other, bridge):
        sim.join(host, "net")
        sim.put(host, "net", host.address, b"x")
    sim.converge(10.0)


def test_one_living_seed_is_enough(seed: int) -> None:
    sim = Simulation(seed)
    sim.start("10.0.0.2")
    late = sim.start("10.0.0.3", seeds=["10.0.0.1", "10.0.0.2"])
    sim.run(3.0)
    assert {member.host for member in late.node.swim.members} == {"10.0.0.2", "10.0.0.3"}


def test_clusters_of_restarted_seeds_find_each_other(seed: int) -> None:
    sim = Simulation(seed)
    hosts = sim.start_hosts(5, "net")
    sim.converge(10.0)
    for host in hosts[:2]:
        sim.kill(host)
    sim.run(45.0)
    for address, other in (("10.0.0.1", "10.0.0.2"), ("10.0.0.2", "10.0.0.1")):
        restarted = sim.start(address, seeds=[other])
        sim.join(restarted, "net")
        sim.put(restarted, "net", f"{address}-second", b"again")
    sim.converge(60.0)


@pytest.mark.parametrize("delay", [0.0, 2.5])
def test_only_seed_leaves_and_returns(seed: int, delay: float) -> None:
    """An engine that is the only manager joins nobody after its restart, so others must join it.

    The session sets the same seeds again when the manager is back, which may be before its gossip
    is.
    """
    sim = Simulation(seed, timing=LAN)
    first, *others = sim.start_hosts(3, "net", seeds=[SEED])
    sim.converge(10.0)
    sim.leave(first)
    sim.run(20.0)
    for host in others:
        host.node.set_seeds([(SEED, PORT)])
        sim.process(host)
    sim.run(delay)
    back = sim.start(SEED)
    sim.join(back, "net")
    sim.put(back, "net", "again", b"y")
    sim.converge(8.0)
    assert others[0].members() == {host.node.name for host in (back, *others)}


def test_missing_seed_is_tried_once_a_minute(seed: int) -> None:
    sim = Simulation(seed, timing=LAN)
    host = sim.start("10.0.0.2", seeds=["10.0.0.9"])
    sim.start("10.0.0.3", seeds=["10.0.0.2"])
    sim.run(300.0)
    joins = count_joins(host, sim)
    sim.run(300.0)
    assert 4 <= len(joins) <= 7


def test_seeds_that_are_members_are_not_joined_again(seed: int) -> None:
    sim = Simulation(seed, timing=LAN)
    hosts = sim.start_hosts(3)
    sim.converge(10.0)
    joins = [count_joins(host, sim) for host in hosts]
    sim.run(200.0)
    assert joins == [[], [], []]
    sim.kill(hosts[0])
    sim.run(100.0)
    assert {address for each in joins for _, address in each} == {"10.0.0.1"}


def test_restarted_host_does_not_get_its_former_name(seed: int) -> None:
    """An engine that hears its former name is alive waits 30 seconds for a bulk sync with it."""
    sim = Simulation(seed, timing=LAN)
    first, killed, third = sim.start_hosts(3, seeds=[SEED])
    sim.converge(10.0)
    sim.run(10.0)  # the first alive messages have been gossiped
    sim.kill(killed)
    back = sim.start(killed.address, seeds=[SEED])
    expected = {host.node.name for host in (first, back, third)}
    sim.run(1.0)
    assert {member.name for member in back.node.swim.members} == expected
    sim.run(20.0)
    assert all(host.members() == expected for host in (first, back, third))


def test_bulk_sync_of_an_unknown_node_is_answered_when_it_is_known(seed: int) -> None:
    """An engine waits 30 seconds for the reply, and starts no container meanwhile."""
    sim = Simulation(seed, timing=LAN)
    _, peer = sim.start_hosts(2, "net")
    sim.converge(10.0)
    unknown = sim.start("10.0.0.3")
    request = BulkSync(
        time=5, unsolicited=True, node=unknown.node.name, networks=("net",), payload=b""
    )
    peer.node.db.notify_message(encode(request))
    sim.process(peer)

    received: list[BulkSync] = []
    handle = unknown.node.db._bulk_sync
    unknown.node.db._bulk_sync = lambda sync: (received.append(sync), handle(sync))
    unknown.node.set_seeds([(SEED, PORT)])
    sim.process(unknown)
    sim.run(3.0)
    (reply,) = [s for s in received if s.node == peer.node.name and not s.unsolicited]
    assert reply.time > request.time
    assert reply.networks == ("net",)
