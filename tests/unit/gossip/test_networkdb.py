"""NetworkDB's rules for the events of other nodes, one node against a peer that writes them."""

from __future__ import annotations

import pytest
from support.gossip.peer import (
    NET,
    Peer,
    alive,
    bulk_sync,
    dead,
    delete_event,
    network_event,
    suspect,
    table_event,
)

from agent.gossip import ChangeKind
from agent.gossip.networkdb import core, state
from agent.gossip.networkdb import wire as ndb
from agent.gossip.networkdb.state import DeferredEvents, LamportClock
from agent.gossip.networkdb.wire import NetworkPushPull, NodeEvent, TableEvent
from agent.gossip.rejects import GossipReject
from agent.gossip.swim import wire

# -- Lamport clocks -----------------------------------------------------------------------------


def test_lamport_clock_is_ahead_of_every_time_seen() -> None:
    clock = LamportClock()
    assert clock.increment() == 1
    clock.witness(7)
    clock.witness(3)
    assert (clock.time, clock.increment()) == (8, 9)


def test_times_of_rejected_events_count(db: Peer) -> None:
    db.send_events(table_event("stranger", 500), network_event("stranger", 700))
    db.put("mine", b"x")
    assert db.take_local_events()[0].time > 500
    db.node.db.join_network("other")
    assert max(event.time for event in db.take_broadcasts()) > 700


# -- table events -------------------------------------------------------------------------------


def test_create_update_and_delete(db: Peer) -> None:
    db.send_events(table_event("n1", 5, b"a"))
    db.send_events(table_event("n1", 6, b"b"))
    db.send_events(delete_event("n1", 7, b""))
    assert db.take_changes() == [
        (ChangeKind.CREATE, "k", b"a"),
        (ChangeKind.UPDATE, "k", b"b"),
        (ChangeKind.DELETE, "k", b"b"),
    ]
    assert db.visible() == {}
    assert len(db.network.relayed_events) == 1


@pytest.mark.parametrize("time", [3, 5])
def test_older_and_equal_times_change_nothing(db: Peer, time: int) -> None:
    db.send_events(table_event("n1", 5, b"a"))
    db.send_events(table_event("n2", time, b"b"), delete_event("n1", time))
    assert db.visible() == {"k": ("n1", b"a")}


def test_newest_writer_owns_the_entry(db: Peer) -> None:
    db.send_events(table_event("n1", 5, b"a"), table_event("n2", 6, b"a"))
    assert db.visible() == {"k": ("n2", b"a")}
    assert db.take_changes()[-1] == (ChangeKind.UPDATE, "k", b"a")


def test_delete_that_overtakes_the_create_wins(db: Peer) -> None:
    db.send_events(delete_event("n1", 9))
    db.send_events(table_event("n1", 8))
    assert db.visible() == {}
    assert not db.network.relayed_events


@pytest.mark.parametrize(("residual", "relayed"), [(0, 0), (300, 0), (301, 1), (1800, 1)])
def test_unknown_tombstones_of_bulk_syncs_are_relayed_if_young(
    db: Peer, residual: int, relayed: int
) -> None:
    db.send_events(bulk_sync("n1", 50, delete_event("n1", 9, residual=residual)))
    assert len(db.network.relayed_events) == relayed


def test_entries_of_other_networks_are_ignored(peer: Peer) -> None:
    peer.add_members("n1")
    peer.send_events(network_event("n1"), table_event("n1", 5))
    assert peer.node.db.state.tables.size == 0


def test_large_bulk_sync_is_not_relayed_completely(db: Peer) -> None:
    entries = [table_event("n1", 10 + i, key=f"k{i}") for i in range(700)]
    db.send_events(bulk_sync("n1", 900, *entries))
    assert len(db.visible()) == 700
    assert len(db.network.relayed_events) == core.MAX_RELAY_BACKLOG + 1


def test_known_events_are_not_parsed_again(db: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    events = (table_event("n1", 5), network_event("n1", 9, network="net-b"))
    db.send_events(*events)
    parsed: list[bytes] = []
    monkeypatch.setattr(
        core, "decode_untrusted", lambda data: parsed.append(data) or ndb.decode_untrusted(data)
    )
    db.send_events(*events)
    assert parsed == []
    db.send_events(table_event("n1", 6))
    assert len(parsed) == 1


def test_events_are_unknown_again_after_a_deletion_or_failure(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.send_events(delete_event("n1", 6))
    db.send_events(table_event("n1", 5))
    assert db.visible() == {}
    db.send_events(table_event("n1", 7))
    db.kill("n1")
    db.send_events(table_event("n1", 7))
    assert db.visible() == {}  # the entry is hidden
    assert not db.node.db.state.tables._known


def test_events_of_a_network_just_left_are_ignored(db: Peer) -> None:
    db.node.db.publisher.leave_network(NET)
    db.take_changes()
    db.send_events(
        table_event("n1", 60),
        table_event("n3", 61, key="deferred"),
        bulk_sync("n2", 70, table_event("n2", 62, key="b")),
    )
    assert (db.visible(), db.take_changes(), len(db.node.db.deferred)) == ({}, [], 0)
    assert not db.network.relayed_events
    assert db.node.db.state.tables.size == 0


# -- order of arrival ---------------------------------------------------------------------------


def test_entry_waits_for_its_network_event(db: Peer) -> None:
    db.add_members("n3")
    db.send_events(table_event("n3", 5))
    assert db.visible() == {}
    db.pass_time(5.0)
    db.send_events(network_event("n3", 3))
    assert db.visible() == {"k": ("n3", b"v")}


def test_events_wait_for_the_member(db: Peer) -> None:
    db.send_events(network_event("n3", 3), table_event("n3", 5))
    assert db.visible() == {}
    db.add_members("n3")
    assert db.visible() == {"k": ("n3", b"v")}


def test_deferred_events_expire(db: Peer) -> None:
    db.add_members("n3")
    db.send_events(table_event("n3", 5))
    db.pass_time(16.0)
    assert len(db.node.db.deferred) == 0


def test_deferred_events_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "MAX_DEFERRED", 3)
    monkeypatch.setattr(state, "MAX_DEFERRED_BYTES", 10)
    deferred = DeferredEvents()
    for event in (b"1", b"2", b"3", b"4"):
        deferred.add("n", event, sender=None, expires=1.0)
    assert (len(deferred), deferred.dropped) == (3, 1)
    deferred.add("n", b"123456789", sender="n2", expires=1.0)
    assert deferred.take("n") == [(b"4", None), (b"123456789", "n2")]
    assert deferred.dropped == 3
    deferred.add("n", b"1234567890", sender=None, expires=1.0)
    assert len(deferred) == 1


@pytest.mark.parametrize("first", [0, 1])
def test_newest_network_event_wins_in_any_order(db: Peer, first: int) -> None:
    events = [network_event("n1", 2, joining=False), network_event("n1", 3)]
    db.send_events(events[first])
    db.send_events(events[1 - first])
    db.send_events(table_event("n1", 5))
    assert db.visible() == {"k": ("n1", b"v")}


def test_node_that_leaves_a_network_takes_its_entries_along(db: Peer) -> None:
    db.send_events(table_event("n1", 5), table_event("n2", 6, key="other"))
    db.send_events(network_event("n1", 2, joining=False))
    assert db.visible() == {"other": ("n2", b"v")}
    db.send_events(table_event("n1", 7))
    assert db.visible() == {"other": ("n2", b"v")}


def test_a_late_copy_of_an_entry_does_not_return_when_its_node_joins_again(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.send_events(network_event("n1", 2, joining=False))
    db.send_events(table_event("n1", 5), table_event("n1", 8, key="early"))
    db.send_events(network_event("n1", 3))
    db.send_events(table_event("n1", 5))
    assert db.visible() == {"early": ("n1", b"v")}
    db.send_events(table_event("n1", 9))
    assert "k" in db.visible()


# -- nodes that fail, leave and return ----------------------------------------------------------


def test_suspected_node_keeps_its_entries(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.take_changes()
    db.send(suspect("n1"))
    assert (db.visible(), db.take_changes()) == ({"k": ("n1", b"v")}, [])


def test_entries_of_a_failed_node_are_hidden_until_it_returns(db: Peer) -> None:
    db.send_events(table_event("n1", 5), table_event("n1", 6, key="deleted"))
    db.take_changes()
    db.kill("n1")
    assert db.visible() == {}
    assert {change[0] for change in db.take_changes()} == {ChangeKind.DELETE}
    db.send_events(table_event("n1", 8, b"newer"), delete_event("n1", 9, key="deleted"))
    assert db.take_changes() == []
    assert len(db.network.relayed_events) == 2
    db.take_syncs()
    db.add_members("n1", incarnation=2)
    assert db.visible() == {"k": ("n1", b"newer")}
    assert db.take_changes() == [(ChangeKind.CREATE, "k", b"newer")]
    db.pass_time(0.15)
    ((host, message, _),) = db.take_syncs()
    assert (host, message.networks, message.unsolicited) == ("10.0.0.1", (NET,), True)


def test_hidden_entries_expire_after_half_an_hour(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.kill("n1")
    db.take_syncs()
    db.send_events(bulk_sync("n2", 20, unsolicited=True))
    ((_, _, events),) = db.take_syncs()
    assert [event.residual for event in events if isinstance(event, TableEvent)] == [1800]
    db.pass_time(1806.0, step=2.0)
    assert db.node.db.state.tables.size == 0


@pytest.mark.parametrize("how", ["node event", "SWIM"])
def test_entries_of_a_node_that_leaves_are_removed(db: Peer, how: str) -> None:
    db.send_events(table_event("n1", 5))
    if how == "SWIM":
        db.send(dead("n1", from_="n1"))
    else:
        db.send_events(NodeEvent(joining=False, time=9, node="n1"))
    assert db.visible() == {}
    db.send_events(network_event("n1", 20), table_event("n1", 21))
    assert db.node.db.state.tables.size == 0


def test_node_event_does_not_bring_a_node_back(db: Peer) -> None:
    db.send_events(NodeEvent(joining=False, time=9, node="n1"))
    db.send_events(
        NodeEvent(joining=True, time=10, node="n1"), network_event("n1", 20), table_event("n1", 21)
    )
    assert db.visible() == {}
    db.send_events(NodeEvent(joining=False, time=9, node="n2"))
    assert db.take_broadcasts()  # the leave is passed on


def test_node_that_stays_alive_after_its_leave_event_has_not_left(db: Peer) -> None:
    db.send_events(NodeEvent(joining=False, time=9, node="n1"))
    db.pass_time(70.0)
    db.send_events(network_event("n1", 20), table_event("n1", 21))
    assert db.visible() == {"k": ("n1", b"v")}


def test_new_node_replaces_a_failed_one_at_its_address(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.kill("n1")
    db.send(alive("n9", addr=b"\x0a\x00\x00\x01"))
    assert db.node.db.state.tables.size == 0


def test_new_node_replaces_an_active_one_at_its_address_when_that_fails(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.send(alive("n9", addr=b"\x0a\x00\x00\x01"))
    assert db.visible() == {"k": ("n1", b"v")}
    db.kill("n1")
    assert db.node.db.state.tables.size == 0


def joins(peer: Peer, host: str) -> int:
    """Count and forget the attempts of the node to join a host."""
    count = sum(
        isinstance(message, wire.PushPull) and message.join and request.host == host
        for request, message in peer.requests
    )
    peer.requests.clear()
    return count


def test_failed_node_is_contacted_less_and_less_often(db: Peer) -> None:
    """At first every second, later every three seconds."""
    db.kill("n1")
    db.requests.clear()
    db.pass_time(10.0)
    assert 4 <= joins(db, "10.0.0.1") <= 10
    db.pass_time(300.0, step=0.5)
    assert 75 <= joins(db, "10.0.0.1") <= 110


def add_many(peer: Peer, count: int, incarnation: int = 1) -> list[str]:
    """Make many members on the network known, which are never suspected."""
    names = [f"x{index}" for index in range(count)]
    peer.node.swim._suspect = lambda _: None
    for index, name in enumerate(names):
        addr = bytes((10, 9, index >> 8, index & 255))
        peer.node.swim._alive(alive(name, addr=addr, incarnation=incarnation))
        peer.node.db._attach(network_event(name))
    return names


def test_few_nodes_of_a_large_cluster_contact_a_failed_one(db: Peer) -> None:
    """All 50 together try about four times a second, so each does once in twelve seconds."""
    db.kill("n1")
    add_many(db, 50)
    db.pass_time(30.0, step=0.5)
    db.requests.clear()
    db.pass_time(300.0, step=0.5)
    assert 8 <= joins(db, "10.0.0.1") <= 32


def test_many_returning_nodes_cause_few_bulk_syncs(db: Peer) -> None:
    names = add_many(db, 100)
    for name in names:
        db.node.swim._dead(dead(name))
    db.take_syncs()
    for first in range(10, 101, 10):  # they return within five seconds
        add_many(db, first, incarnation=2)
        db.pass_time(0.5)
    db.pass_time(5.0)
    assert 3 <= len(db.take_syncs()) <= 13


def test_node_that_returns_to_a_large_cluster_is_synced_by_few(db: Peer) -> None:
    """About eight of a hundred nodes do that."""
    add_many(db, 100)
    db.node.db.bulk_syncs._tick = lambda: None
    syncs = 0
    for incarnation in range(1, 101):
        db.node.swim._dead(dead("n1", incarnation))
        db.add_members("n1", incarnation=incarnation + 1)
        db.node.db.bulk_syncs._sync_discovered()
        db.collect()
        syncs += len(db.take_syncs())
    assert 2 <= syncs <= 18


# -- push/pull ----------------------------------------------------------------------------------


def network_state(peer: Peer, *, join: bool = False) -> NetworkPushPull:
    reply = peer.request(wire.PushPull(join=join, nodes=(), user_state=b""))
    assert isinstance(reply, wire.PushPull)
    message = ndb.decode_untrusted(reply.user_state)
    assert isinstance(message, NetworkPushPull)
    return message


@pytest.mark.parametrize("join", [False, True])
def test_push_pull_lists_the_networks_of_all_nodes(db: Peer, join: bool) -> None:
    before = db.network.time
    message = network_state(db, join=join)
    found = {(event.node, event.network) for event in message.networks}
    assert found == {("me", NET), ("n1", NET), ("n2", NET)}
    own_time = next(event.time for event in message.networks if event.node == "me")
    assert (own_time > before) is join
    assert (message.node, message.time >= own_time) == ("me", True)
    assert db.node.db.trimmed == 0


def test_push_pull_is_limited(db: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """It always contains the node's own networks, and of the others a different part each time."""
    monkeypatch.setattr(core, "MAX_PUSH_PULL", 2000)
    for index in range(300):
        db.send_events(network_event("n1", 2, network=f"network-{index}"))
    seen: set[str] = set()
    for _ in range(40):
        networks = network_state(db).networks
        assert len(networks) < 120
        assert any((event.node, event.network) == ("me", NET) for event in networks)
        seen |= {event.network for event in networks}
    assert len(seen) > 250
    assert db.node.db.trimmed == 40


def test_nodes_discovered_by_a_push_pull_are_synced(db: Peer) -> None:
    db.add_members("n3")
    db.take_broadcasts()
    db.take_syncs()
    message = NetworkPushPull(time=9, node="n1", networks=(network_event("n3", 3),))
    db.request(wire.PushPull(join=False, nodes=(), user_state=ndb.encode(message)))
    assert not [e for e in db.take_broadcasts() if getattr(e, "node", "") == "n3"]
    db.pass_time(0.15)
    assert [(host, sync.networks) for host, sync, _ in db.take_syncs()] == [("10.0.0.3", (NET,))]


@pytest.mark.parametrize(
    "user_state", [b"\xff", ndb.encode(network_event("n1")), b"\x08\x03\x12\x02\xff\xff"]
)
def test_malformed_user_state_is_rejected(db: Peer, user_state: bytes) -> None:
    db.request(wire.PushPull(join=False, nodes=(), user_state=user_state))
    assert db.rejected(GossipReject.MALFORMED) == 1
