"""SWIM's rules, one node against a peer that writes messages."""

from __future__ import annotations

from typing import Any

import pytest
from support.gossip.peer import Peer, alive, dead, suspect

from agent.gossip import MemberState
from agent.gossip.rejects import GossipReject
from agent.gossip.swim import wire
from agent.gossip.swim.core import MAX_DOUBTS, MAX_INBOX, MAX_RELAYS
from agent.gossip.swim.members import META, VSN
from agent.gossip.swim.transport import Packet

INDIRECT_PING = wire.IndirectPing(
    seq_no=5, target=b"\x0a\x00\x00\x02", port=7946, node="n2", nack=True
)


def state(peer: Peer, name: str) -> MemberState | None:
    member = peer.node.swim.members.get(name)
    return member.state if member else None


def push_state(
    name: str, state: MemberState, incarnation: int = 1, **changes: Any
) -> wire.PushNodeState:
    fields = {"addr": b"\x0a\x00\x00\x01", "port": 7946, "meta": META, "vsn": VSN, **changes}
    return wire.PushNodeState(name=name, incarnation=incarnation, state=state, **fields)


def push_pull(peer: Peer, *nodes: wire.PushNodeState) -> wire.PushPull:
    reply = peer.request(wire.PushPull(join=False, nodes=nodes, user_state=b""))
    peer.collect()
    assert isinstance(reply, wire.PushPull)
    return reply


# -- probes -----------------------------------------------------------------------------------


def test_ping_is_answered_before_other_messages(peer: Peer) -> None:
    ping = wire.Ping(seq_no=9, node="me")
    messages = [wire.encode_packet(suspect("n1")), wire.encode_packet(ping)]
    peer.receive(peer.keyring.encrypt(wire.compound(messages), peer.nonce()))
    peer.collect()
    assert peer.take_sent(wire.Ack) == [("10.0.0.9", wire.Ack(seq_no=9))]
    assert len(peer.node.swim._inbox) == 1


def test_ping_for_another_name_is_not_answered(peer: Peer) -> None:
    ping = wire.Ping(seq_no=9, node="former-me")
    peer.send(ping)
    assert not peer.take_sent(wire.Ack)
    assert peer.request(ping) is None
    assert peer.rejected(GossipReject.WRONG_NODE) == 2
    peer.send(wire.Ping(seq_no=9, node=""))
    assert peer.take_sent(wire.Ack)


def test_ack_goes_to_the_source_address_of_the_ping(peer: Peer) -> None:
    ping = wire.Ping(seq_no=9, node="me", source_addr=b"\x0a\x00\x00\x05", source_port=7946)
    peer.send(ping, source="10.0.0.9")
    assert peer.take_sent(wire.Ack)[0][0] == "10.0.0.5"
    without_port = wire.Ping(seq_no=9, node="me", source_addr=b"\x0a\x00\x00\x05")
    peer.send(without_port, source="10.0.0.9")
    assert peer.take_sent(wire.Ack)[0][0] == "10.0.0.9"


def test_ping_over_a_stream_is_answered_there(peer: Peer) -> None:
    assert peer.request(wire.Ping(seq_no=77, node="me")) == wire.Ack(seq_no=77)


def test_indirect_ping_returns_the_ack_to_the_requester(peer: Peer) -> None:
    peer.send(INDIRECT_PING, source="10.0.0.9")
    ((host, ping),) = peer.take_sent(wire.Ping)
    assert (host, ping.node) == ("10.0.0.2", "n2")
    peer.send(wire.Ack(seq_no=ping.seq_no), source="10.0.0.2")
    assert peer.take_sent(wire.Ack) == [("10.0.0.9", wire.Ack(seq_no=5))]
    peer.pass_time(1.0)
    assert not peer.take_sent(wire.Nack)


@pytest.mark.parametrize("nack", [True, False])
def test_unanswered_indirect_ping_returns_a_nack_if_requested(peer: Peer, nack: bool) -> None:
    request = wire.IndirectPing(
        seq_no=5, target=b"\x0a\x00\x00\x02", port=7946, node="n2", nack=nack
    )
    peer.send(request, source="10.0.0.9")
    peer.pass_time(0.45)
    assert not peer.take_sent(wire.Nack)
    peer.pass_time(0.1)
    assert peer.take_sent(wire.Nack) == [("10.0.0.9", wire.Nack(seq_no=5))] * nack


def test_indirect_pings_are_limited(peer: Peer) -> None:
    for _ in range(MAX_RELAYS // 8 + 1):
        peer.send(*[INDIRECT_PING] * 8)
    assert peer.rejected(GossipReject.RELAYS_FULL) == 8


def wait_for_probe(peer: Peer, name: str) -> Any:
    """Let time pass until the node pings a member; all others answer."""
    for _ in range(100):
        peer.pass_time(0.05)
        for _, ping in peer.take_sent(wire.Ping):
            if ping.node == name:
                return ping
            peer.send(wire.Ack(seq_no=ping.seq_no))
    raise AssertionError(f"{name} was never probed")


def test_silent_member_is_probed_indirectly_and_then_suspected(peer: Peer) -> None:
    peer.add_members("n1", "n2", "n3", "n4", "n5")
    peer.requests.clear()
    ping = wait_for_probe(peer, "n1")
    assert (ping.source_addr, ping.source_port) == (b"\x0a\x00\x00\x64", 7946)
    peer.pass_time(0.55)
    helpers = [m for _, m in peer.take_sent(wire.IndirectPing) if m.seq_no == ping.seq_no]
    assert len(helpers) == 3
    assert {(m.node, m.target, m.nack) for m in helpers} == {("n1", b"\x0a\x00\x00\x01", True)}
    assert [m for _, m in peer.requests if isinstance(m, wire.Ping) and m.seq_no == ping.seq_no]
    assert state(peer, "n1") is MemberState.ALIVE
    peer.pass_time(0.5)
    assert state(peer, "n1") is MemberState.SUSPECT
    assert peer.broadcast("n1") == suspect("n1", from_="me")
    assert peer.node.swim.awareness.score == 3  # none of three nacks came


def test_an_answered_probe_leaves_no_timer_behind(peer: Peer) -> None:
    def pending() -> int:
        return sum(timer.action is not None for _, _, timer in peer.node.timers._heap)

    peer.add_members("n1")
    ping = wait_for_probe(peer, "n1")
    before = pending()
    peer.send(wire.Ack(seq_no=ping.seq_no))
    assert pending() == before - 2  # the indirect probe and the suspicion


def test_nacks_keep_the_health_score(peer: Peer) -> None:
    peer.add_members("n1", "n2", "n3", "n4")
    ping = wait_for_probe(peer, "n1")
    peer.pass_time(0.55)
    for _, message in peer.take_sent(wire.IndirectPing):
        if message.seq_no == ping.seq_no:
            peer.send(wire.Nack(seq_no=ping.seq_no))
    before = peer.node.swim.awareness.score
    peer.pass_time(0.45)
    assert state(peer, "n1") is MemberState.SUSPECT
    assert peer.node.swim.awareness.score == before


@pytest.mark.parametrize("relayed", [False, True])
def test_member_that_answers_stays_alive(peer: Peer, relayed: bool) -> None:
    peer.add_members("n1", "n2", "n3", "n4")
    ping = wait_for_probe(peer, "n1")
    if relayed:
        peer.pass_time(0.6)
    peer.send(wire.Ack(seq_no=ping.seq_no))
    peer.pass_time(0.6)
    assert state(peer, "n1") is MemberState.ALIVE


def test_member_that_answers_over_a_stream_only_stays_alive(peer: Peer) -> None:
    peer.add_members("n1")
    ping = wait_for_probe(peer, "n1")
    peer.pass_time(0.55)
    request = next(
        request
        for request, message in peer.requests
        if isinstance(message, wire.Ping) and message.seq_no == ping.seq_no
    )
    peer.reply(request, wire.Ack(seq_no=ping.seq_no))
    peer.pass_time(0.3)
    assert state(peer, "n1") is MemberState.ALIVE
    assert peer.node.swim.awareness.score == 0


def test_refutation_during_a_probe_outdates_its_result(peer: Peer) -> None:
    peer.add_members("n1")
    wait_for_probe(peer, "n1")
    peer.send(alive("n1", incarnation=2))
    peer.pass_time(1.1)  # the probe has ended, the next one has not
    assert state(peer, "n1") is MemberState.ALIVE


def test_suspected_member_is_told_with_the_next_probe(peer: Peer) -> None:
    peer.acks = True
    peer.add_members("n1", "n2", "n3", "n4")
    peer.send(suspect("n1"))
    peer.take_sent(wire.Suspect)
    for _ in range(100):
        peer.pass_time(0.05)
        told = [host for host, message in peer.take_sent(wire.Suspect) if message.from_ == "me"]
        if told:
            assert told[0] == "10.0.0.1"
            return
    raise AssertionError("the member was never told")


# -- member states ------------------------------------------------------------------------------


def test_new_member_is_added_and_broadcast(peer: Peer) -> None:
    peer.send(alive("n1", incarnation=0))  # not above the 0 of an unknown member
    assert state(peer, "n1") is None
    peer.send(alive("n1"))
    assert state(peer, "n1") is MemberState.ALIVE
    assert peer.broadcast("n1") == alive("n1")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"addr": b""}, GossipReject.ADDRESS),
        ({"addr": b"\x0a\x00\x00\x01\x05"}, GossipReject.ADDRESS),
        ({"port": 0}, GossipReject.ADDRESS),
        ({"vsn": b""}, GossipReject.VERSION),
        ({"vsn": b"\x01\x05"}, GossipReject.VERSION),
        ({"vsn": bytes((7, 9, 8, 0, 0, 0))}, GossipReject.VERSION),
    ],
)
def test_unusable_members_are_rejected(
    peer: Peer, change: dict[str, Any], reason: GossipReject
) -> None:
    peer.send(alive("n1", **change))
    assert state(peer, "n1") is None
    assert peer.rejected(reason) == 1


@pytest.mark.parametrize(
    ("message", "expected", "news"),
    [
        (suspect("n1", 2), MemberState.ALIVE, False),
        (suspect("n1", 3), MemberState.SUSPECT, True),
        (suspect("n1", 9), MemberState.SUSPECT, True),
        (dead("n1", 2), MemberState.ALIVE, False),
        (dead("n1", 3), MemberState.SUSPECT, False),  # until it has failed to answer
        (dead("n1", 3, "n1"), MemberState.LEFT, True),
        (suspect("nobody", 3), MemberState.ALIVE, False),
        (dead("nobody", 3), MemberState.ALIVE, False),
    ],
)
def test_suspect_and_dead_need_the_known_incarnation(
    peer: Peer, message: Any, expected: MemberState, news: bool
) -> None:
    peer.add_members("n1", incarnation=3)
    peer.node.swim.broadcasts.discard("n1")
    peer.send(message)
    assert state(peer, "n1") is expected
    assert (peer.broadcast("n1") == message) is news


@pytest.mark.parametrize("before", [suspect("n1", 3), dead("n1", 3), dead("n1", 3, "n1")])
@pytest.mark.parametrize(("incarnation", "revives"), [(2, False), (3, False), (4, True)])
def test_only_a_higher_incarnation_revives(
    peer: Peer, before: Any, incarnation: int, revives: bool
) -> None:
    peer.add_members("n1", incarnation=3)
    peer.send(before)
    peer.pass_time(1.1)
    held = state(peer, "n1")
    peer.send(alive("n1", incarnation=incarnation))
    assert state(peer, "n1") is (MemberState.ALIVE if revives else held)
    peer.pass_time(30.0)
    if revives and isinstance(before, wire.Suspect):
        assert peer.node.swim.members.get("n1").incarnation == 4  # the old suspicion has ended


@pytest.mark.parametrize(
    ("before", "moves"),
    [(None, False), (suspect("n1"), False), (dead("n1"), False), (dead("n1", 1, "n1"), True)],
)
def test_only_a_member_that_left_may_change_its_address(
    peer: Peer, before: Any, moves: bool
) -> None:
    peer.add_members("n1")
    if before:
        peer.send(before)
        peer.pass_time(1.1)
    peer.send(alive("n1", addr=b"\x0a\x00\x00\x07", incarnation=5))
    assert peer.node.swim.members.get("n1").host == ("10.0.0.7" if moves else "10.0.0.1")
    assert peer.rejected(GossipReject.ADDRESS_CONFLICT) == (not moves)


def test_confirmations_shorten_the_suspicion_timeout(peer: Peer) -> None:
    """Three accusers end it after 4 instead of 24 seconds; the fourth one is not broadcast."""
    peer.add_members("n1", "n2", "n3", "n4", "n5", "n6")
    for from_ in ("n2", "n2", "n3", "n4"):
        peer.send(suspect("n1", from_=from_))
    peer.send(suspect("n1", from_="n5"))
    assert peer.broadcast("n1") == suspect("n1", from_="n4")
    for _ in range(60):
        peer.pass_time(0.05)
        for _, ping in peer.take_sent(wire.Ping):
            if ping.node != "n1":
                peer.send(wire.Ack(seq_no=ping.seq_no))
    assert state(peer, "n1") is MemberState.SUSPECT
    peer.pass_time(1.2)
    assert state(peer, "n1") is MemberState.DEAD
    assert peer.broadcast("n1") == dead("n1", from_="me")


@pytest.mark.parametrize("accusers", [["n2"], ["n2", "n3"], ["n2", "n3", "n4"]])
def test_refutation_ends_the_suspicion(peer: Peer, accusers: list[str]) -> None:
    peer.acks = True
    peer.add_members("n1", "n2", "n3", "n4", "n5", "n6")
    for from_ in accusers:
        peer.send(suspect("n1", from_=from_))
        peer.pass_time(0.5)
    peer.send(alive("n1", incarnation=2))
    for _ in range(30):
        peer.pass_time(1.0)
        assert state(peer, "n1") is MemberState.ALIVE


@pytest.mark.parametrize("reports", [[suspect], [dead], [suspect, dead]])
def test_member_that_answers_is_never_declared_dead(peer: Peer, reports: Any) -> None:
    """Not even if its refutation is stuck in congested gossip."""
    peer.acks = True
    peer.add_members(*(f"n{number}" for number in range(1, 41)))
    for _ in range(30):
        peer.send(*(report("n1", from_=name) for report in reports for name in ("n2", "n3", "n4")))
        peer.pass_time(1.0)
        assert state(peer, "n1") is MemberState.SUSPECT
    assert not peer.take_sent(wire.Dead)


def test_verdict_of_another_member_applies_at_once_after_an_unanswered_challenge(
    peer: Peer,
) -> None:
    peer.add_members("n1", "n2", "n3", "n4")
    peer.send(suspect("n1", from_="n2"))
    peer.pass_time(3.5)
    assert state(peer, "n1") is MemberState.SUSPECT
    peer.send(dead("n1", from_="n2"))
    peer.node.tick(peer.now)
    assert peer.broadcast("n1") == dead("n1", from_="n2")


# -- refutation ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (suspect("me", 0), None),
        (suspect("me", 1), 2),
        (suspect("me", 41), 42),
        (dead("me", 0), None),
        (dead("me", 1), 2),
        (dead("me", 41), 42),
        (dead("me", 41, "me"), 42),
        (alive("me", addr=b"\x0a\x00\x00\x64", incarnation=0), None),
        (alive("me", addr=b"\x0a\x00\x00\x64", incarnation=1), None),
        (alive("me", addr=b"\x0a\x00\x00\x64", vsn=bytes((1, 5, 3, 0, 0, 0))), 2),
        (alive("me", addr=b"\x0a\x00\x00\x64", incarnation=2), 3),
        (alive("me", addr=b"\x0a\x00\x00\x64", incarnation=9), 10),
        (alive("me", addr=b"\x0a\x00\x00\x07", incarnation=9), None),  # another node of this name
    ],
)
def test_node_refutes_with_a_higher_incarnation(
    peer: Peer, message: Any, expected: int | None
) -> None:
    peer.node.swim.broadcasts.discard("me")
    peer.send(message)
    answer = peer.broadcast("me")
    assert (answer.incarnation if answer else None) == expected
    assert state(peer, "me") is MemberState.ALIVE
    assert peer.node.swim.awareness.score == (expected is not None)


@pytest.mark.parametrize("held", [MemberState.SUSPECT, MemberState.DEAD, MemberState.LEFT])
def test_node_refutes_what_a_push_pull_says(peer: Peer, held: MemberState) -> None:
    push_pull(peer, push_state("me", held, 6, addr=b"\x0a\x00\x00\x64"))
    assert peer.broadcast("me").incarnation == 7


@pytest.mark.parametrize("report", [suspect("me", 0), suspect("me", 1), dead("me", 1)])
def test_accuser_gets_the_refutation_before_other_work(peer: Peer, report: Any) -> None:
    plain = wire.compound([wire.encode_packet(each) for each in (suspect("n1"), report)])
    peer.receive(peer.keyring.encrypt(plain, peer.nonce()))
    peer.collect()
    host, answer = peer.take_sent(wire.Alive)[0]
    assert (host, answer.node, answer.incarnation) == ("10.0.0.9", "me", report.incarnation + 1)
    assert peer.node.swim.has_work


def test_highest_incarnation_cannot_be_refuted(peer: Peer) -> None:
    peer.send(suspect("me", 0xFFFFFFFF))
    assert peer.node.swim.me.incarnation == 1
    assert peer.rejected(GossipReject.INCARNATION) == 1


# -- push/pull ----------------------------------------------------------------------------------


def test_push_pull_returns_the_state_before_the_merge(peer: Peer) -> None:
    peer.add_members("n1")
    reply = push_pull(
        peer,
        push_state("n2", MemberState.ALIVE, addr=b"\x0a\x00\x00\x02"),
        push_state("n1", MemberState.LEFT),
    )
    assert {node.name: node.state for node in reply.nodes} == {
        "me": MemberState.ALIVE,
        "n1": MemberState.ALIVE,
    }
    assert state(peer, "n2") is MemberState.ALIVE
    assert state(peer, "n1") is MemberState.LEFT


@pytest.mark.parametrize("held", [MemberState.DEAD, MemberState.SUSPECT])
def test_members_that_a_peer_holds_for_dead_are_probed(peer: Peer, held: MemberState) -> None:
    peer.add_members("n1", "n2", "n3", "n4")
    push_pull(peer, push_state("n1", held))
    assert state(peer, "n1") is MemberState.ALIVE
    peer.pass_time(0.25)
    assert peer.take_sent(wire.Suspect) == [("10.0.0.1", suspect("n1", from_="me"))]
    peer.pass_time(1.0)
    assert state(peer, "n1") is MemberState.SUSPECT


def test_peer_that_holds_everybody_for_dead_causes_no_suspicion(peer: Peer) -> None:
    names = [f"n{number}" for number in range(1, 41)]
    peer.acks = True
    peer.add_members(*names)
    push_pull(peer, *(push_state(name, MemberState.DEAD) for name in names))
    peer.pass_time(0.2)
    assert len(peer.take_sent(wire.Suspect)) == MAX_DOUBTS
    peer.pass_time(3.0)
    assert len(peer.take_sent(wire.Suspect)) == len(names) - MAX_DOUBTS
    assert {state(peer, name) for name in names} == {MemberState.ALIVE}


def test_incompatible_member_does_not_block_a_push_pull(peer: Peer) -> None:
    push_pull(
        peer,
        push_state("bad", MemberState.ALIVE, vsn=bytes((9, 9, 9, 0, 0, 0))),
        push_state("short", MemberState.ALIVE, vsn=b"\x01"),
        push_state("n1", MemberState.ALIVE),
    )
    assert state(peer, "n1") is MemberState.ALIVE
    assert state(peer, "bad") is None
    assert peer.rejected(GossipReject.VERSION) == 2


@pytest.mark.parametrize(
    ("members", "interval"),
    [(2, 30.0), (32, 30.0), (33, 60.0), (64, 60.0), (100, 90.0), (1000, 180.0)],
)
def test_push_pulls_are_rarer_in_larger_clusters(peer: Peer, members: int, interval: float) -> None:
    for index in range(members - 1):
        peer.node.swim._alive(alive(f"n{index}", addr=(0x0A010000 + index).to_bytes(4, "big")))
    assert peer.node.swim._push_pull_interval() == interval
    for _, _, timer in peer.node.timers._heap:
        timer.cancel()
    peer.node.swim._push_pull_tick()
    peer.pass_time(interval - 1.0, step=1.0)
    assert [type(message) for _, message in peer.requests] == [wire.PushPull]
    peer.pass_time(2.0, step=1.0)
    assert [type(message) for _, message in peer.requests] == [wire.PushPull] * 2


# -- gossip -------------------------------------------------------------------------------------


def test_dead_members_get_gossip_for_half_a_minute(peer: Peer) -> None:
    """A member that is alive after all has to hear that it was declared dead."""
    peer.acks = True
    peer.add_members("n1", "n2")
    peer.pass_time(3.0)
    peer.kill("n1")
    peer.take_sent(wire.Dead)
    peer.pass_time(2.0)
    assert "10.0.0.1" in {host for host, _ in peer.take_sent(wire.Dead)}
    peer.pass_time(40.0)
    peer.take_sent(wire.Dead)
    peer.take_sent(wire.Alive)
    peer.add_members("n3")
    peer.pass_time(2.0)
    assert {host for host, _ in peer.take_sent(wire.Alive)} <= {"10.0.0.2", "10.0.0.3"}


def test_members_that_left_get_no_gossip(peer: Peer) -> None:
    peer.acks = True
    peer.add_members("n1", "n2")
    peer.pass_time(3.0)
    peer.send(dead("n1", from_="n1"))
    peer.take_sent(wire.Dead)
    peer.pass_time(2.0)
    assert {host for host, _ in peer.take_sent(wire.Dead)} == {"10.0.0.2"}


# -- leaving and limits -------------------------------------------------------------------------


def test_leaving_node_does_not_refute(peer: Peer) -> None:
    peer.add_members("n1", "n2")
    peer.node.swim.leave()
    assert peer.broadcast("me") == dead("me", 1, "me")
    assert not peer.node.swim.leave_sent
    peer.send(dead("me", 5), alive("me", addr=b"\x0a\x00\x00\x64", incarnation=9))
    peer.send(suspect("me", 9))
    assert state(peer, "me") is MemberState.LEFT
    assert peer.broadcast("me") == dead("me", 1, "me")
    peer.send(wire.Ping(seq_no=1, node="me"))
    assert peer.take_sent(wire.Ack)
    peer.pass_time(2.0)
    assert peer.node.swim.leave_sent


def test_node_without_members_leaves_at_once(peer: Peer) -> None:
    peer.node.swim.leave()
    assert peer.node.swim.leave_sent


def test_waiting_messages_are_limited(peer: Peer) -> None:
    part = wire.encode_packet(suspect("n1"))
    for _ in range(MAX_INBOX // 200 + 1):
        peer.receive(peer.keyring.encrypt(wire.compound([part] * 200), peer.nonce()))
    assert peer.rejected(GossipReject.OVERFLOW) == 200 - MAX_INBOX % 200
    ping = wire.encode_packet(wire.Ping(seq_no=9, node="me"))
    peer.receive(peer.keyring.encrypt(ping, peer.nonce()))
    peer.collect()
    assert peer.take_sent(wire.Ack)


def test_table_events_never_displace_messages_about_members(peer: Peer) -> None:
    part = wire.encode_packet(wire.UserMessage(body=b"x"))
    for _ in range(MAX_INBOX // 200 + 1):
        peer.receive(peer.keyring.encrypt(wire.compound([part] * 200), peer.nonce()))
    peer.receive(peer.keyring.encrypt(wire.encode_packet(alive("n1")), peer.nonce()))
    peer.node.swim.work(1)
    assert state(peer, "n1") is MemberState.ALIVE


def test_datagrams_stay_within_the_packet_size(peer: Peer) -> None:
    for index in range(200):
        peer.send(alive(f"{index:050d}", addr=bytes((10, 1, 0, index + 1))))
    sizes = []
    for _ in range(100):
        peer.now += 0.05
        peer.node.tick(peer.now)
        sizes += [len(each.data) for each in peer.node.take_outputs() if isinstance(each, Packet)]
    assert 1000 < max(sizes) <= 1200 - 48  # the headers of IPv6 and UDP


@pytest.mark.parametrize("plain", [b"", b"\x63", b"\x04", b"\x04\xc1", b"\x07\x05", b"\x00\x01"])
def test_malformed_messages_are_counted(peer: Peer, plain: bytes) -> None:
    peer.send_plain(plain)
    assert peer.rejected(GossipReject.MALFORMED) == 1


def test_undecryptable_datagrams_are_counted(peer: Peer) -> None:
    peer.receive(b"\x00\x81\xa5SeqNo\x01")  # plain text
    peer.receive(bytes(60))  # another key
    assert peer.rejected(GossipReject.UNDECRYPTABLE) == 2
