"""This node's own networks and entries."""

from __future__ import annotations

import pytest
from support.gossip.peer import (
    NET,
    TABLE,
    Peer,
    alive,
    bulk_sync,
    dead,
    delete_event,
    network_event,
    table_event,
)

from agent.gossip import ChangeKind
from agent.gossip.networkdb import wire as ndb
from agent.gossip.networkdb.wire import TableAction, TableEvent
from agent.gossip.records import EndpointRecord
from swarm.errors import InvalidArgumentError, PreconditionError


def test_entries_need_a_joined_network(peer: Peer) -> None:
    with pytest.raises(PreconditionError):
        peer.put("k", b"v")
    peer.node.db.join_network(NET)
    assert peer.take_broadcasts() == [network_event("me", 1)]
    peer.put("k", b"v")
    assert peer.take_local_events() == [table_event("me", 1)]
    peer.node.db.publisher.leave_network(NET)
    with pytest.raises(PreconditionError):
        peer.put("k", b"v")


@pytest.mark.parametrize(
    ("table", "key", "size"),
    [("", "k", 1), ("t/", "k", 1), ("t", "", 1), ("t", "a/b", 1), ("t", "k", ndb.MAX_VALUE + 1)],
)
def test_entries_that_others_would_reject_are_refused(
    db: Peer, table: str, key: str, size: int
) -> None:
    with pytest.raises(InvalidArgumentError):
        db.node.db.publisher.put(table, NET, key, bytes(size))


def test_changed_value_is_a_delete_and_a_create(db: Peer) -> None:
    """Engines up to 28 act on the type of the event, and on the old value in the delete."""
    db.put("k", b"a")
    db.take_local_events()
    db.put("k", b"b")
    deleted, created = db.take_local_events()
    assert deleted == delete_event("me", deleted.time, b"a")
    assert created == table_event("me", deleted.time + 1, b"b")
    assert db.take_changes() == [(ChangeKind.CREATE, "k", b"a"), (ChangeKind.UPDATE, "k", b"b")]


CONCEALED = {"service_disabled": True, "fallback": True}


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ({"portless": "09af"}, {}, [TableAction.CREATE]),
        ({}, {"portless": "09af"}, [TableAction.CREATE]),
        (CONCEALED, {}, [TableAction.CREATE]),
        (CONCEALED, CONCEALED | {"aliases": ("w",)}, [TableAction.CREATE]),
        (CONCEALED, {"service_disabled": True}, [TableAction.DELETE, TableAction.UPDATE]),
        ({"portless": "09af"}, {"aliases": ("w",)}, [TableAction.DELETE, TableAction.CREATE]),
    ],
    ids=[
        "it listens late",
        "it never listens",
        "a fallback serves",
        "a fallback changes",
        "a fallback drains",
        "another change too",
    ],
)
def test_a_delete_is_sent_only_if_engines_need_it(db: Peer, before, after, expected) -> None:
    """After a delete, engines remove the backend, which ends its connections."""
    db.put("k", EndpointRecord(name="c", endpoint_ip="10.1.0.2", **before).encode())
    db.take_local_events()
    value = EndpointRecord(name="c", endpoint_ip="10.1.0.2", **after).encode()
    db.put("k", value)
    events = db.take_local_events()
    assert [event.action for event in events] == expected
    assert events[-1].value == value


def test_same_value_again_is_no_event(db: Peer) -> None:
    db.put("k", b"a")
    db.take_local_events()
    db.put("k", b"a")
    assert db.take_local_events() == []


def test_draining_endpoint_is_an_update(db: Peer) -> None:
    """In bulk syncs, too: engines up to 28 would enable it again after a create."""
    db.put("k", EndpointRecord(name="c", endpoint_ip="10.1.0.2").encode())
    db.put("k", EndpointRecord(name="c", endpoint_ip="10.1.0.2", service_disabled=True).encode())
    assert [event.action for event in db.take_local_events()] == [TableAction.UPDATE]
    db.take_syncs()
    db.send_events(bulk_sync("n2", 20, unsolicited=True))
    ((_, _, events),) = db.take_syncs()
    actions = [event.action for event in events if isinstance(event, TableEvent)]
    assert actions == [TableAction.UPDATE]


def test_delete_contains_the_last_value(db: Peer) -> None:
    db.put("k", b"a")
    db.take_local_events()
    db.node.db.publisher.delete(TABLE, NET, "k")
    (event,) = db.take_local_events()
    assert event == delete_event("me", event.time, b"a")
    db.pass_time(1806.0, step=2.0)
    assert db.entry() is None


def test_only_own_entries_are_deleted_and_only_once(db: Peer) -> None:
    db.put("k", b"a")
    db.node.db.publisher.delete(TABLE, NET, "k")
    db.take_local_events()
    db.send_events(table_event("n1", 5, key="theirs"))
    db.node.db.publisher.delete(TABLE, NET, "k")
    db.node.db.publisher.delete(TABLE, NET, "theirs")
    assert db.take_local_events() == []
    assert db.visible() == {"theirs": ("n1", b"v")}


def test_leaving_a_network_deletes_own_entries_and_forgets_others(db: Peer) -> None:
    db.put("mine", b"a")
    db.send_events(table_event("n1", 50, key="theirs"))
    db.take_changes()
    db.node.db.publisher.leave_network(NET)
    assert set(db.take_changes()) == {
        (ChangeKind.DELETE, "mine", b"a"),
        (ChangeKind.DELETE, "theirs", b"v"),
    }
    assert db.visible() == {}
    (event,) = [e for e in db.take_broadcasts() if getattr(e, "node", "") == "me"]
    assert not event.joining
    db.take_syncs()
    db.node.db.join_network(NET)
    db.collect()
    sent = [e for _, _, events in db.take_syncs() for e in events if isinstance(e, TableEvent)]
    assert {(event.key, event.action) for event in sent} == {("mine", TableAction.DELETE)}


# -- events that others spread in this node's name ------------------------------------------------


def test_forged_tombstone_is_answered(db: Peer) -> None:
    db.put("k", b"a")
    (created,) = db.take_local_events()
    db.pass_time(2.0)
    db.send_events(bulk_sync("n1", 50, delete_event("me", created.time)))
    (again,) = db.take_local_events()
    assert (again.action, again.value) == (TableAction.CREATE, b"a")
    assert again.time > created.time
    assert db.visible() == {"k": ("me", b"a")}


def test_answers_are_limited_to_one_per_second(db: Peer) -> None:
    """Otherwise two nodes of the same name would flood the network."""
    db.put("k", b"a")
    db.take_local_events()
    before = db.entry().time
    for number in range(20):
        db.send_events(table_event("me", 100 + number, b"theirs"))
    assert db.take_local_events() == []
    db.pass_time(1.1)
    assert db.entry().value == b"a"
    answered = db.entry().time
    assert before < answered < before + 200
    for number in range(20):
        db.send_events(table_event("me", 300 + number, b"theirs"))
    assert db.entry().time == answered


def test_entry_from_before_a_restart_is_deleted(db: Peer) -> None:
    db.send_events(table_event("me", 77, b"old", key="old"))
    (event,) = db.take_local_events()
    assert event == delete_event("me", event.time, b"old", key="old")
    assert event.time > 77
    assert db.visible() == {}
    db.send_events(table_event("me", event.time + 9, b"other", key="old"))
    assert db.take_local_events()


def test_network_from_before_a_restart_is_left(db: Peer) -> None:
    db.take_broadcasts()
    db.send_events(network_event("me", 40, network="old-net"))
    (event,) = db.take_broadcasts()
    assert event == network_event("me", event.time, joining=False, network="old-net")
    assert event.time > 40


def test_forged_leave_is_answered_after_a_moment(db: Peer) -> None:
    """Several forged events within a second have one answer."""
    db.take_broadcasts()
    db.send_events(network_event("me", 40, joining=False), network_event("me", 41, joining=False))
    assert db.take_broadcasts() == []
    db.pass_time(1.2)
    assert db.network.time == 43


def test_overwritten_entry_returns_when_the_other_node_fails(db: Peer) -> None:
    db.put("k", b"mine")
    db.send_events(table_event("n1", 500, b"theirs"))
    assert db.visible() == {"k": ("n1", b"theirs")}
    db.kill("n1")
    assert db.visible() == {"k": ("me", b"mine")}
    (event,) = db.take_local_events()
    assert event.time > 500


def test_this_node_before_a_restart_cannot_overwrite_an_entry(db: Peer) -> None:
    db.send(alive("former", addr=b"\x0a\x00\x00\x64"))
    db.send_events(network_event("former"))
    db.put("k", b"mine")
    db.send_events(table_event("former", 500, b"old"))
    assert db.visible() == {"k": ("me", b"mine")}


def test_node_that_was_declared_dead_announces_everything_again(db: Peer) -> None:
    db.put("k", b"a")
    (before,) = db.take_local_events()
    joined = db.network.time
    db.send(dead("me"))
    db.pass_time(0.9)
    assert db.take_local_events() == []
    db.pass_time(0.2)
    assert db.network.time > joined
    assert db.entry().time > before.time
