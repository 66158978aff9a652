"""Bulk syncs: requests, replies, and the repair of lost entries."""

from __future__ import annotations

import pytest
from support.gossip.peer import (
    NET,
    Peer,
    bulk_sync,
    delete_event,
    network_event,
    table_event,
)

from agent.gossip.networkdb import bulk_sync as module
from agent.gossip.networkdb import wire as ndb
from agent.gossip.networkdb.wire import BulkSync, NetworkEvent, TableAction, TableEvent
from agent.gossip.rejects import GossipReject
from agent.gossip.swim import wire

NAMES = {"10.0.0.1": "n1", "10.0.0.2": "n2"}


@pytest.mark.parametrize("events", [[], [table_event("n1", 5)]])
def test_reply_has_a_later_time_and_the_requested_networks(
    db: Peer, events: list[TableEvent]
) -> None:
    db.take_syncs()
    db.send_events(bulk_sync("n1", 900, *events, unsolicited=True))
    ((host, reply, held),) = db.take_syncs()
    assert host == "10.0.0.1"
    assert (reply.node, reply.unsolicited, reply.networks) == ("me", False, (NET,))
    assert reply.time > 900
    assert [e.key for e in held if isinstance(e, TableEvent)] == [e.key for e in events]


def test_network_events_precede_the_entries(db: Peer) -> None:
    """Those of all owners except the receiver."""
    db.send_events(
        table_event("n2", 5), network_event("n2", 4), network_event("n2", 2, network="elsewhere")
    )
    db.take_syncs()
    db.send_events(bulk_sync("n1", 900, unsolicited=True))
    ((_, _, events),) = db.take_syncs()
    kinds = [type(event) for event in events]
    assert kinds == sorted(kinds, key=lambda kind: kind is TableEvent)
    found = {(event.node, event.network) for event in events if isinstance(event, NetworkEvent)}
    assert found == {("me", NET), ("n2", NET)}


def test_network_events_in_a_bulk_sync_are_applied_before_its_entries(db: Peer) -> None:
    db.add_members("n3")
    db.send_events(bulk_sync("n1", 900, network_event("n3", 3), table_event("n3", 5)))
    assert db.visible() == {"k": ("n3", b"v")}


def test_replies_are_not_answered(db: Peer) -> None:
    db.take_syncs()
    db.send_events(bulk_sync("n1", 900))
    assert db.take_syncs() == []


def test_reply_without_a_shared_network_is_empty(db: Peer) -> None:
    """Without any reply an engine would wait for 30 seconds."""
    db.take_syncs()
    db.send_events(bulk_sync("n1", 900, unsolicited=True, networks=("elsewhere",)))
    ((_, reply, _),) = db.take_syncs()
    assert (reply.networks, reply.payload.hex()) == ((), "0805")


def test_tombstones_are_sent_with_their_remaining_time(db: Peer) -> None:
    db.send_events(table_event("n1", 5))
    db.send_events(delete_event("n1", 6, residual=100))
    db.pass_time(60.0, step=1.0)
    db.take_syncs()
    db.send_events(bulk_sync("n2", 900, unsolicited=True))
    ((_, _, events),) = db.take_syncs()
    (tombstone,) = [event for event in events if isinstance(event, TableEvent)]
    assert tombstone.action is TableAction.DELETE
    assert 38 <= tombstone.residual <= 41


def test_bulk_sync_within_a_bulk_sync_is_rejected(db: Peer) -> None:
    payload = ndb.compound([ndb.encode(bulk_sync("n1", 5, unsolicited=True))])
    db.take_syncs()
    db.send_events(BulkSync(time=9, unsolicited=False, node="n1", networks=(NET,), payload=payload))
    assert db.take_syncs() == []
    assert db.rejected(GossipReject.MALFORMED) == 1


def test_large_bulk_sync_is_processed_in_slices(db: Peer) -> None:
    events = [table_event("n1", 10 + i, key=f"k{i}") for i in range(700)]
    db.take_syncs()
    body = ndb.encode(bulk_sync("n1", 900, *events, unsolicited=True))
    db.request(wire.UserMessage(body=body))
    assert db.node.work(db.now)
    assert 0 < len(db.visible()) < 300
    db.collect()
    assert not db.take_syncs()
    db.work()
    assert len(db.visible()) == 700
    assert [message.unsolicited for _, message, _ in db.take_syncs()] == [False]


def test_large_table_is_sent_in_parts(db: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part begins with the network events; only the last one asks for a reply."""
    monkeypatch.setattr(module, "MAX_PAYLOAD", 500)
    for index in range(20):
        db.send_events(table_event("n1", 10 + index, bytes(60), key=f"k{index}"))
    db.take_syncs()
    db.node.db.bulk_syncs.request(db.node.db.state.nodes.get("n2"), [NET])
    db.collect()
    syncs = db.take_syncs()
    assert len(syncs) > 3
    assert [sync.unsolicited for _, sync, _ in syncs] == [False] * (len(syncs) - 1) + [True]
    assert len({sync.time for _, sync, _ in syncs}) == len(syncs)
    assert all(len(sync.payload) < 600 for _, sync, _ in syncs)
    assert {tuple(map(type, events[:2])) for _, _, events in syncs} == {(NetworkEvent,) * 2}
    assert [event.key for _, _, events in syncs for event in events[2:]] == [
        f"k{index}" for index in range(20)
    ]


def test_network_that_is_left_while_a_bulk_sync_waits_is_not_announced(db: Peer) -> None:
    for index in range(250):  # more than is sent at once
        db.put(f"k{index}", b"v")
    db.take_syncs()
    db.node.db.bulk_syncs.request(db.node.db.state.nodes.get("n2"), [NET])
    db.node.db.publisher.leave_network(NET)
    db.work()
    ((_, _, events),) = db.take_syncs()
    own = next(e for e in events if isinstance(e, NetworkEvent) and e.node == "me")
    assert not own.joining


# -- lost entries -------------------------------------------------------------------------------


def wait_for_request(peer: Peer) -> tuple[str, BulkSync, list[ndb.GossipMessage]]:
    """Let time pass until the node requests a bulk sync; return whose."""
    peer.take_syncs()
    for _ in range(400):
        peer.pass_time(0.1)
        for host, message, events in peer.take_syncs():
            if message.unsolicited:
                return NAMES[host], message, events
    raise AssertionError("no periodic bulk sync")


@pytest.mark.parametrize("kept", [True, False])
def test_entry_that_a_peer_lacks_is_published_again(db: Peer, kept: bool) -> None:
    db.put("k", b"a")
    name, request, events = wait_for_request(db)
    mine = next(event for event in events if isinstance(event, TableEvent))
    joined = db.network.time
    db.send_events(bulk_sync(name, request.time + 1, *([mine] if kept else [])))
    db.pass_time(1.1)
    assert (db.entry().time > mine.time) is not kept
    assert (db.network.time > joined) is not kept
    comparison = db.node.db.state.nodes.get(name).comparison
    assert (comparison.entries, comparison.lacking) == (1, 0 if kept else 1)
    assert db.network.syncs == 1


def test_lost_entries_are_published_less_and_less_often(db: Peer) -> None:
    db.put("k", b"a")
    times = set()
    for _ in range(12):
        name, request, _ = wait_for_request(db)
        db.send_events(bulk_sync(name, request.time + 1))
        db.pass_time(1.1)
        times.add(db.entry().time)
    assert 3 <= len(times) <= 7


def test_bulk_sync_that_is_not_later_than_the_request_is_no_reply(db: Peer) -> None:
    db.put("k", b"a")
    name, request, events = wait_for_request(db)
    mine = next(event for event in events if isinstance(event, TableEvent))
    db.send_events(bulk_sync(name, request.time))
    db.pass_time(1.1)
    assert db.entry().time == mine.time


# -- joining a network --------------------------------------------------------------------------


def test_network_is_in_sync_after_the_first_replies(peer: Peer) -> None:
    """Entries are visible before that, but not relayed."""
    peer.add_members("n1", "n2")
    peer.send_events(network_event("n1"), network_event("n2"))
    peer.requests.clear()
    peer.node.db.join_network(NET)
    peer.collect()
    requests = {host: message for host, message, _ in peer.take_syncs()}
    assert set(requests) == {"10.0.0.1", "10.0.0.2"}
    peer.send_events(table_event("n1", 5))
    assert peer.visible() == {"k": ("n1", b"v")}
    assert not peer.network.relayed_events
    peer.send_events(bulk_sync("n1", requests["10.0.0.1"].time + 1))
    assert not peer.network.in_sync
    peer.send_events(bulk_sync("n2", requests["10.0.0.2"].time + 1))
    assert peer.network.in_sync


def test_silent_peer_delays_a_join_by_5_seconds(peer: Peer) -> None:
    peer.add_members("n1")
    peer.send_events(network_event("n1"))
    peer.node.db.join_network(NET)
    peer.pass_time(4.8)
    assert not peer.network.in_sync
    peer.pass_time(0.3)
    assert peer.network.in_sync
