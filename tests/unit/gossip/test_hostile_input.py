"""Damaged, replayed and excessive input does not stop a node."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.gossip.lzw import compressed_message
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
from support.gossip.simulation import decode_frame

from agent.gossip import MemberState
from agent.gossip.networkdb import wire as ndb
from agent.gossip.networkdb.bulk_sync import MAX_REPLIES
from agent.gossip.rejects import GossipReject
from agent.gossip.swim import wire
from agent.gossip.swim.members import VSN
from agent.gossip.swim.security import DecryptionError, frame_size_untrusted
from agent.gossip.swim.transport import ReplayFilter
from swarm.errors import WireError

EVENTS: tuple[ndb.GossipMessage, ...] = (
    ndb.NodeEvent(joining=True, time=9, node="n1"),
    network_event("n1", 9),
    table_event("n1", 9),
    delete_event("n1", 10),
    bulk_sync("n1", 11, unsolicited=True),
)
PACKETS: tuple[wire.PacketMessage, ...] = (
    wire.Ping(
        seq_no=200, node="me", source_addr=b"\x0a\x00\x00\x01", source_port=7946, source_node="n1"
    ),
    wire.IndirectPing(seq_no=1, target=b"\x0a\x00\x00\x02", port=7946, node="n2", nack=True),
    wire.Ack(seq_no=70000),
    wire.Nack(seq_no=3),
    suspect("n1", from_="n2"),
    dead("n2", from_="n1"),
    alive("n1", incarnation=2),
    *(wire.UserMessage(body=ndb.compound([ndb.encode(event)])) for event in EVENTS),
)
STATE = ndb.NetworkPushPull(time=5, node="n1", networks=(network_event("n1", 4, joining=False),))
NODE = wire.PushNodeState(
    name="n3",
    addr=b"\x0a\x00\x00\x03",
    port=7946,
    meta=b"",
    incarnation=1,
    state=MemberState.SUSPECT,
    vsn=VSN,
)
STREAMS: tuple[wire.StreamMessage, ...] = (
    wire.Ping(seq_no=7, node="me"),
    wire.PushPull(join=True, nodes=(NODE,), user_state=ndb.encode(STATE)),
    wire.UserMessage(body=ndb.encode(EVENTS[-1])),
    wire.ErrorResponse(error="no"),
)


def answers(peer: Peer) -> bool:
    peer.sent.clear()
    peer.send(wire.Ping(seq_no=9, node="me"))
    return bool(peer.take_sent(wire.Ack))


def damaged(message: bytes) -> list[bytes]:
    """Return every prefix of a message, and the message with each byte changed in several ways."""
    found = [message[:length] for length in range(len(message))]
    for place in range(len(message)):
        found += [
            message[:place] + bytes((value,)) + message[place + 1 :]
            for value in {0, 0xFF, message[place] ^ 1, message[place] ^ 0x80}
        ]
    return found


@pytest.mark.parametrize("message", PACKETS, ids=lambda each: type(each).__name__)
def test_damaged_datagrams(db: Peer, message: Any) -> None:
    plain = wire.encode_packet(message)
    wrapped = (wire.with_crc(plain), compressed_message(plain), wire.compound([plain, plain]))
    for data in (each for start in (plain, *wrapped) for each in damaged(start)):
        db.send_plain(data)
    assert answers(db)


@pytest.mark.parametrize("message", STREAMS, ids=lambda each: type(each).__name__)
def test_damaged_stream_messages(db: Peer, message: Any) -> None:
    plain = wire.encode_stream(message)
    accepted = rejected = 0
    for data in [*damaged(plain), *damaged(compressed_message(plain))]:
        try:
            frame = decode_frame(db.node, db.keyring.encrypt_frame(data, db.nonce()))
        except WireError:
            rejected += 1
            continue
        accepted += 1
        db.node.serve_stream(frame, db.now)
        db.collect()
    assert accepted
    assert rejected
    assert answers(db)


@given(data=st.binary(max_size=400))
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_random_bytes(db: Peer, data: bytes) -> None:
    db.receive(data)
    for kind in range(16):
        db.send_plain(bytes((kind,)) + data)
    assert answers(db)


def test_every_changed_byte_of_a_frame_is_detected(db: Peer) -> None:
    frame = db.frame(STREAMS[0])
    for place in range(len(frame)):
        broken = bytearray(frame)
        broken[place] ^= 1
        with pytest.raises(DecryptionError):  # noqa: PT012  # either may notice
            frame_size_untrusted(bytes(broken[:5]))
            decode_frame(db.node, bytes(broken))


class CountingCipher:
    def __init__(self, cipher: Any) -> None:
        self.cipher, self.attempts = cipher, 0

    def decrypt(self, *args: Any) -> bytes:
        self.attempts += 1
        return bytes(self.cipher.decrypt(*args))


def test_datagrams_without_a_key_leave_nothing_behind(db: Peer) -> None:
    """Each costs one attempt at decryption per key."""
    ciphers = tuple(map(CountingCipher, db.node.keyring._ciphers))
    db.node.keyring._ciphers = ciphers
    seen = len(db.node.transport._replays._recent)
    deadline, timers = db.node.next_deadline(), len(db.node.timers._heap)
    for index in range(500):
        db.receive(b"\x01" + index.to_bytes(4, "big") * 20, source="10.9.9.9")
    assert [cipher.attempts for cipher in ciphers] == [500] * 3
    assert db.rejected(GossipReject.UNDECRYPTABLE) == 500
    assert len(db.node.transport._replays._recent) == seen
    assert not db.node.work(db.now)
    assert db.node.take_outputs() == []
    assert (db.node.next_deadline(), len(db.node.timers._heap)) == (deadline, timers)


# -- replays ------------------------------------------------------------------------------------


def test_replayed_datagram_is_ignored(db: Peer) -> None:
    data = db.keyring.encrypt(wire.encode_packet(wire.Ping(seq_no=9, node="me")), db.nonce())
    for _ in range(3):
        db.receive(data, source="10.9.9.9")
    db.collect()
    assert len(db.take_sent(wire.Ack)) == 1
    assert db.rejected(GossipReject.REPLAYED) == 2


def test_replayed_bulk_sync_is_not_answered(db: Peer) -> None:
    db.take_syncs()
    frame = db.frame(wire.UserMessage(body=ndb.encode(bulk_sync("n1", 900, unsolicited=True))))
    for _ in range(5):
        db.node.serve_stream(decode_frame(db.node, frame), db.now)
    db.collect()
    assert len(db.take_syncs()) == 1
    assert db.rejected(GossipReject.REPLAYED) == 4


def test_replayed_reply_is_an_error(db: Peer) -> None:
    results: list[object] = []
    reply = decode_frame(db.node, db.frame(wire.Ack(seq_no=1)))
    for _ in range(2):
        db.node.transport.send_request(
            wire.Ping(seq_no=1, node="n1"),
            "10.0.0.1",
            7946,
            timeout=1.0,
            done=lambda message, error: results.append(error or message),
        )
        db.node.finish_request(db.node.take_outputs()[-1], reply, "", db.now)
    assert results == [wire.Ack(seq_no=1), "replayed"]


def test_old_recordings_have_no_effect(db: Peer) -> None:
    """Even if the replay filter has forgotten them: their incarnations and times are too low."""
    recorded = [
        db.keyring.encrypt(wire.encode_packet(message), db.nonce())
        for message in (
            alive("n1"),
            suspect("n1", from_="n2"),
            *(wire.UserMessage(body=ndb.encode(event)) for event in EVENTS[1:3]),
        )
    ]
    db.send_events(EVENTS[2], EVENTS[3])
    db.send_events(network_event("n1", 10, joining=False))
    db.send(alive("n1", incarnation=2))
    db.take_changes()
    for data in recorded:
        db.receive(data, source="10.9.9.9")
        db.work()
    assert db.rejected(GossipReject.REPLAYED) == 0
    assert db.take_changes() == []
    assert db.node.swim.members.get("n1").state is MemberState.ALIVE
    assert not db.node.db.state.nodes.get("n1").on_network(NET)


@given(st.lists(st.integers(0, 30), max_size=200), st.integers(1, 10))
def test_replay_filter_remembers_the_last_tags(numbers: list[int], window: int) -> None:
    replays, history = ReplayFilter(window), list[bytes]()
    for number in numbers:
        tag = bytes((number,)) * 16
        recent = list(dict.fromkeys(reversed(history)))[:window]
        seen = replays.seen(tag)
        assert seen or tag not in recent
        assert not seen or tag in history
        if not seen:
            history.append(tag)
        assert len(replays._recent) + len(replays._older) <= 2 * window


def test_concurrent_replies_to_one_peer_are_limited(db: Peer) -> None:
    db.take_syncs()
    for number in range(MAX_REPLIES + 8):
        db.send_events(bulk_sync("n1", 900 + number, unsolicited=True))
    db.send_events(bulk_sync("n2", 990, unsolicited=True))
    sent = [request for request, m in db.requests if isinstance(m, wire.UserMessage)]
    hosts = [request.host for request in sent]
    assert (hosts.count("10.0.0.1"), hosts.count("10.0.0.2")) == (MAX_REPLIES, 1)
    assert db.rejected(GossipReject.OVERFLOW) == 8
    for request, error in zip(sent, ("", "", "gone"), strict=False):
        db.node.finish_request(request, None, error, db.now)
    db.take_syncs()
    for number in range(5):
        db.send_events(bulk_sync("n1", 1000 + number, unsolicited=True))
    assert len(db.take_syncs()) == 3
