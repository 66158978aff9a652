"""Membership and failure detection: SWIM with Lifeguard, compatible with memberlist protocol 2.

Every second a node pings one member. Without an ack it asks three others to ping the same member,
and tries a stream. A member that stays silent is suspected; unless it refutes with a higher
incarnation, it is declared dead when the suspicion timeout ends. Messages about members are
gossiped, and push/pulls over streams compare the whole member list now and then.

Unlike memberlist, a node does not take another's word for a death: it asks the member itself first
(see :mod:`agent.gossip.swim.suspicions`).

Sources: Das, Gupta, Motivala, "SWIM"; Dadgar, Phillips, Currey, "Lifeguard"; memberlist 0.2 to 0.6
for all details.
"""

from __future__ import annotations

import ipaddress
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from agent.gossip.config import GossipConfig
from agent.gossip.rejects import GossipReject
from agent.gossip.swim import security, wire
from agent.gossip.swim.lifeguard import Awareness, Suspicion
from agent.gossip.swim.members import (
    MAX_MEMBERS,
    META,
    VSN,
    MemberList,
    SwimMember,
    alive_message,
    compatible,
    format_address,
    valid_address,
)
from agent.gossip.swim.queue import TransmitLimitedQueue, retransmit_limit
from agent.gossip.swim.sources import SourceFinder
from agent.gossip.swim.suspicions import Suspicions
from agent.gossip.swim.transport import Frame, GossipTransport
from agent.gossip.swim.wire import MemberState
from agent.gossip.timers import Timer, Timers
from swarm.errors import WireError

MAX_INBOX: Final = 4096  # Capacity of each inbox: one for membership messages, one for the rest.
MAX_DOUBTS: Final = 4  # Maximum number of doubted members that are probed in one gossip round.
MAX_RELAYS: Final = 1024  # Maximum number of concurrent pings on behalf of other members.
MAX_INCARNATION: Final = 0xFFFFFFFF
_PROBE_KINDS: Final = {wire.Kind.PING, wire.Kind.INDIRECT_PING, wire.Kind.ACK, wire.Kind.NACK}
_ACCUSATION_KINDS: Final = {wire.Kind.SUSPECT, wire.Kind.DEAD}

# The lowest protocol version that supports each feature.
_STREAM_PING_VERSION: Final = 3
_NACK_VERSION: Final = 4
_CRC_VERSION: Final = 5


class Delegate(Protocol):
    """Callbacks from SWIM to NetworkDB, like memberlist's Delegate and EventDelegate."""

    broadcasts: TransmitLimitedQueue
    """Application messages to piggyback on SWIM packets, after the membership messages."""

    def notify_join(self, member: SwimMember) -> None:
        """Handle a member that has joined, or has come back after dying or leaving."""

    def notify_leave(self, member: SwimMember) -> None:
        """Handle a member that is now dead or has left."""

    def notify_declared_dead(self) -> None:
        """Handle the discovery that other members have declared this node dead."""

    def notify_message(self, message: bytes) -> None: ...

    def local_state(self, *, join: bool) -> bytes:
        """Return the application state to include in a push/pull state exchange."""

    def merge_remote_state(self, state: bytes) -> None: ...


@dataclass(slots=True)
class _Probe:
    member: SwimMember
    incarnation: int  # As of the probe's start. A later refutation invalidates the result.
    ends: float
    expected_nacks: int = 0
    nacks: int = 0
    stream_ack: bool = False
    timers: tuple[Timer, ...] = ()  # Cancelled by an ack, so that an idle node is not woken.


class Swim:
    """The SWIM membership and failure detection protocol for one node.

    Attributes:
        delegate: the receiver of callbacks. NetworkDB sets it before the protocol starts.
        packet_room: the space for messages in one datagram, in bytes.
        leaving: whether this node has announced its departure. It then stops refuting reports about
            itself.
        changes: the number of times that a member has joined or departed.
    """

    delegate: Delegate

    def __init__(
        self,
        config: GossipConfig,
        *,
        name: str,
        timers: Timers,
        rng: random.Random,
        transport: GossipTransport,
        rejects: Counter[GossipReject],
    ) -> None:
        timing = config.timing
        self.name = name
        self.timing = timing
        self.transport = transport
        self.awareness = Awareness(timing.awareness_max)
        self.broadcasts = TransmitLimitedQueue(limit=MAX_MEMBERS)
        self.packet_room = (
            timing.packet_size - security.OVERHEAD - wire.CRC_SIZE - wire.COMPOUND_HEADER
        )
        self.leaving = False
        self.changes = 0
        self.me = SwimMember(
            name=name,
            addr=ipaddress.ip_address(config.advertise_host).packed,
            port=config.advertise_port,
            meta=META,
            vsn=VSN,
            incarnation=config.incarnation,
            state=MemberState.ALIVE,
            changed=timers.now,
        )
        self.members = MemberList(rng)
        self.members.add(self.me)
        self.sources = SourceFinder(self.me, transport, timers, rng)
        self._timers = timers
        self._rng = rng
        self._rejects = rejects
        self._encoded_name = name.encode()
        self._inbox: deque[bytes] = deque()  # messages about members
        self._user_inbox: deque[bytes] = deque()
        self._seq_no = rng.randrange(1 << 16)
        self._probes: dict[int, _Probe] = {}
        self._relays: dict[int, tuple[str, int, int]] = {}  # requester's host, port and seq_no
        self._suspicions = Suspicions(
            timers, challenge=self._challenge, declare_dead=self._declare_dead
        )
        # The incarnations at which push/pulls have reported living members as suspect or dead.
        self._doubts: dict[str, int] = {}

    def start(self) -> None:
        """Announce this node and start the periodic tasks, each with a random initial delay."""
        self._broadcast_alive(self.me)
        timers = self._timers
        timing = self.timing
        random = self._rng.random
        timers.after(random() * timing.probe_interval, self._probe_tick)
        timers.every(
            timing.gossip_interval,
            self._gossip_tick,
            first=random() * timing.gossip_interval,
            needed=self._has_news,
        )
        timers.after(random() * self._push_pull_interval(), self._push_pull_tick)

    def leave(self) -> None:
        """Announce that this node is leaving. It keeps responding until it is stopped."""
        self.leaving = True
        self._dead(wire.Dead(incarnation=self.me.incarnation, node=self.name, from_=self.name))

    @property
    def leave_sent(self) -> bool:
        """Whether the leave message has been fully transmitted, or no peer is left to get it."""
        if self.name not in self.broadcasts:
            return True
        return all(member is self.me for member in self.members.living())

    # -- receiving -------------------------------------------------------------------------

    def receive_packet(self, data: bytes, host: str, port: int) -> None:
        """Handle a datagram's urgent messages immediately, and queue the rest for :meth:`work`.

        Probes and accusations against this node are urgent.
        """
        for message in self.transport.open_packet(data):
            kind = message[0]
            inbox = self._user_inbox if kind == wire.Kind.USER else self._inbox
            # The name may also be the accuser's. Handling that message early does no harm.
            is_accused = kind in _ACCUSATION_KINDS and self._encoded_name in message
            if kind in _PROBE_KINDS or is_accused:
                self._handle(message, host, port)
            elif len(inbox) < MAX_INBOX:
                inbox.append(message)
            else:
                self._rejects[GossipReject.OVERFLOW] += 1

    @property
    def has_work(self) -> bool:
        """Whether any received messages are queued for :meth:`work`."""
        return bool(self._inbox or self._user_inbox)

    def work(self, limit: int) -> bool:
        """Process up to ``limit`` waiting messages, those about members first.

        Return whether there are more.
        """
        for _ in range(min(limit, len(self._inbox) + len(self._user_inbox))):
            self._handle((self._inbox or self._user_inbox).popleft(), "", 0)
        return self.has_work

    def _handle(self, data: bytes, host: str, port: int) -> None:
        try:
            message = wire.decode_packet_untrusted(data)
        except WireError:
            self._rejects[GossipReject.MALFORMED] += 1
            return
        match message:
            case wire.Ping():
                if self._is_for_me(message):
                    if valid_address(message.source_addr, message.source_port):
                        host = format_address(message.source_addr)
                        port = message.source_port
                    self._send(wire.Ack(seq_no=message.seq_no), host, port)
            case wire.IndirectPing():
                self._relay_ping(message, host, port)
            case wire.Ack():
                self._ack(message.seq_no)
                self.sources.acknowledged(message.seq_no, host)
            case wire.Nack():
                probe = self._probes.get(message.seq_no)
                if probe is not None:
                    probe.nacks += 1
            case wire.Alive():
                self._alive(message)
            case wire.Suspect() | wire.Dead():
                self._accused(message, host, port)
            case wire.UserMessage():
                self.delegate.notify_message(message.body)

    def serve_stream(self, frame: Frame) -> bytes | None:
        """Handle a request received over TCP, and return the reply frame, if any."""
        match self.transport.accept_request(frame):
            case wire.Ping() as ping if self._is_for_me(ping):
                return self.transport.encode_frame(wire.Ack(seq_no=ping.seq_no))
            case wire.PushPull() as remote:
                local = self._full_state(join=remote.join, newcomers=remote.nodes)
                reply = self.transport.encode_frame(local)
                self._merge(remote)
                return reply
            case wire.UserMessage(body=body):
                self.delegate.notify_message(body)
            case wire.ErrorResponse() | wire.Ack():
                self._rejects[GossipReject.PEER_ERROR] += 1
        return None

    def _is_for_me(self, ping: wire.Ping) -> bool:
        """Return whether a ping is addressed to this node's current name.

        Answering a ping for a name from before a restart would keep that name alive.
        """
        if ping.node in {"", self.name}:
            return True
        self._rejects[GossipReject.WRONG_NODE] += 1
        return False

    # -- sending ---------------------------------------------------------------------------

    def send_user_message(self, node: str, body: bytes) -> None:
        """Send a NetworkDB message to a member in a separate datagram."""
        member = self.members.get(node)
        if member is not None:
            self._send_to_member(member, [bytes((wire.Kind.USER,)) + body])

    def send_user_stream(self, node: str, body: bytes, sent: Callable[[bool], None]) -> None:
        """Send a NetworkDB message over TCP, then call ``sent`` with whether that succeeded."""
        member = self.members.get(node)
        if member is None:
            self._timers.after(0.0, lambda: sent(False))
            return
        self.transport.send_request(
            wire.UserMessage(body=body),
            member.host,
            member.port,
            timeout=self.timing.stream_timeout,
            done=lambda _, error: sent(not error),
            expects_reply=False,
        )

    def _send(self, message: wire.PacketMessage, host: str, port: int) -> None:
        """Send a message, piggybacking as many broadcasts as fit into the datagram."""
        parts = self._with_broadcasts([wire.encode_packet(message)])
        self.transport.send_packet(wire.compound(parts), host, port)

    def _send_to_member(self, member: SwimMember, parts: list[bytes]) -> None:
        message = wire.compound(parts)
        if member.max_version >= _CRC_VERSION:
            message = wire.with_crc(message)
        self.transport.send_packet(message, member.host, member.port)

    def _with_broadcasts(self, parts: list[bytes]) -> list[bytes]:
        user_broadcasts = self.delegate.broadcasts
        if not self.broadcasts and not user_broadcasts:
            return parts
        room = self.packet_room - sum(len(part) + wire.COMPOUND_PART for part in parts)
        limit = retransmit_limit(self.timing.retransmit_mult, len(self.members))
        overhead = wire.COMPOUND_PART
        taken = self.broadcasts.take(room=room, overhead=overhead, limit=limit, count=100)
        room -= sum(len(message) + overhead for message in taken)
        events = user_broadcasts.take(room=room, overhead=overhead + 1, limit=limit, count=100)
        user = bytes((wire.Kind.USER,))
        return parts + taken + [user + event for event in events]

    # -- probing ---------------------------------------------------------------------------

    def _next_seq_no(self) -> int:
        self._seq_no = (self._seq_no + 1) & 0xFFFFFFFF
        return self._seq_no

    def _ping(self, seq_no: int, node: str) -> wire.Ping:
        return wire.Ping(
            seq_no=seq_no,
            node=node,
            source_addr=self.me.addr,
            source_port=self.me.port,
            source_node=self.name,
        )

    def _probe_tick(self) -> None:
        timing = self.timing
        now = self._timers.now
        self._timers.after(self.awareness.scale(timing.probe_interval), self._probe_tick)

        def is_expired(member: SwimMember) -> bool:
            return member.gone and now - member.changed > timing.gossip_to_dead

        member = self.members.next_probe(skip=self.name, expired=is_expired)
        if member is not None:
            is_suspect = member.state is MemberState.SUSPECT
            self._probe(member, member.incarnation if is_suspect else None)

    def _probe(self, member: SwimMember, accused_at: int | None) -> None:
        """Ping a member. ``accused_at`` is an incarnation that it should refute, if any."""
        ends = self._timers.now + self.awareness.scale(self.timing.probe_interval)
        seq_no = self._next_seq_no()
        probe = self._probes[seq_no] = _Probe(member, member.incarnation, ends=ends)
        if accused_at is None:
            self._send(self._ping(seq_no, member.name), member.host, member.port)
        else:
            self._challenge(member, seq_no, accused_at)
        probe.timers = (
            self._timers.after(self.timing.probe_timeout, lambda: self._probe_indirectly(seq_no)),
            self._timers.at(ends, lambda: self._end_probe(seq_no)),
        )

    def _challenge(self, member: SwimMember, seq_no: int, incarnation: int = 0) -> None:
        """Ping a member and tell it of a suspicion, so that it can refute it."""
        suspect = wire.Suspect(
            incarnation=max(incarnation, member.incarnation), node=member.name, from_=self.name
        )
        parts = [wire.encode_packet(self._ping(seq_no, member.name)), wire.encode_packet(suspect)]
        self._send_to_member(member, self._with_broadcasts(parts))

    def _probe_doubted(self) -> None:
        """Probe a few of the members that push/pulls have reported as suspect or dead."""
        probed = 0
        while self._doubts and probed < MAX_DOUBTS:
            name, incarnation = self._doubts.popitem()
            member = self.members.get(name)
            if member and self._is_alive_peer(member) and member.incarnation <= incarnation:
                self._probe(member, incarnation)
                probed += 1

    def _probe_indirectly(self, seq_no: int) -> None:
        """Retry an unanswered ping indirectly through other members, and directly over TCP."""
        probe = self._probes.get(seq_no)
        if probe is None:
            return
        target = probe.member

        def can_help(member: SwimMember) -> bool:
            return self._is_alive_peer(member) and member is not target

        helpers = self.members.sample(self.timing.indirect_checks, can_help)
        for helper in helpers:
            nack = helper.max_version >= _NACK_VERSION
            if nack:
                probe.expected_nacks += 1
            request = wire.IndirectPing(
                seq_no=seq_no,
                target=target.addr,
                port=target.port,
                node=target.name,
                nack=nack,
                source_addr=self.me.addr,
                source_port=self.me.port,
                source_node=self.name,
            )
            self._send(request, helper.host, helper.port)
        if target.max_version < _STREAM_PING_VERSION:
            return

        def done(reply: wire.StreamMessage | None, _: str) -> None:
            probe.stream_ack = isinstance(reply, wire.Ack) and reply.seq_no == seq_no

        timeout = max(0.05, probe.ends - self._timers.now)
        self.transport.send_request(
            self._ping(seq_no, target.name), target.host, target.port, timeout=timeout, done=done
        )

    def _is_alive_peer(self, member: SwimMember) -> bool:
        return member.state is MemberState.ALIVE and member is not self.me

    def _end_probe(self, seq_no: int) -> None:
        probe = self._probes.pop(seq_no, None)
        if probe is None:
            return
        member = probe.member
        if probe.stream_ack:
            self._suspicions.answered(member.name)
            self.awareness.apply(-1)
            self.transport.log(
                "gossip.member.datagrams_lost", "warning", member=member.name, host=member.host
            )
            return
        # Nacks prove that this node's own packets arrive. Missing ones count against its health.
        penalty = 1
        if probe.expected_nacks:
            penalty = max(0, probe.expected_nacks - probe.nacks)
        self.awareness.apply(penalty)
        self._suspect(
            wire.Suspect(incarnation=probe.incarnation, node=member.name, from_=self.name)
        )

    def _ack(self, seq_no: int) -> None:
        probe = self._probes.pop(seq_no, None)
        if probe is not None:
            self.awareness.apply(-1)
            for timer in probe.timers:
                timer.cancel()
            self._suspicions.answered(probe.member.name)
        elif seq_no in self._relays:
            host, port, their_seq_no = self._relays.pop(seq_no)
            self._send(wire.Ack(seq_no=their_seq_no), host, port)
        else:
            self._suspicions.acknowledged(seq_no)

    def _relay_ping(self, request: wire.IndirectPing, host: str, port: int) -> None:
        """Ping a member on behalf of another member, and forward the ack."""
        if valid_address(request.source_addr, request.source_port):
            host = format_address(request.source_addr)
            port = request.source_port
        if not valid_address(request.target, request.port):
            self._rejects[GossipReject.ADDRESS] += 1
            return
        if len(self._relays) >= MAX_RELAYS:
            self._rejects[GossipReject.RELAYS_FULL] += 1
            return
        seq_no = self._next_seq_no()
        self._relays[seq_no] = (host, port, request.seq_no)
        self._send(self._ping(seq_no, request.node), format_address(request.target), request.port)

        def give_up() -> None:
            if self._relays.pop(seq_no, None) is not None and request.nack:
                self._send(wire.Nack(seq_no=request.seq_no), host, port)

        self._timers.after(self.timing.probe_timeout, give_up)

    # -- member states ---------------------------------------------------------------------

    def _alive(self, alive: wire.Alive) -> None:
        if alive.node == self.name:
            self._alive_about_me(alive)
            return
        if not alive.node or not valid_address(alive.addr, alive.port):
            self._rejects[GossipReject.ADDRESS] += 1
            return
        if not compatible(alive.vsn):
            self._rejects[GossipReject.VERSION] += 1
            return
        member = self.members.get(alive.node) or self._add_member(alive)
        if member is None:
            return
        moved = (member.addr, member.port) != (alive.addr, alive.port)
        if moved and member.state is not MemberState.LEFT:
            self._rejects[GossipReject.ADDRESS_CONFLICT] += 1
            return
        if not moved and alive.incarnation <= member.incarnation:
            return
        self._suspicions.close(member.name)
        was_gone = member.gone
        member.incarnation = alive.incarnation
        member.addr = alive.addr
        member.port = alive.port
        member.meta = alive.meta
        member.vsn = alive.vsn[: len(VSN)]
        self._set_state(member, MemberState.ALIVE)
        self._broadcast_alive(member)
        if was_gone:
            self.transport.log(
                "gossip.member.up", member=member.name, host=member.host, port=member.port
            )
            self.changes += 1
            self.delegate.notify_join(member)

    def _add_member(self, alive: wire.Alive) -> SwimMember | None:
        """Add a member as dead with incarnation 0, so that any alive message revives it."""
        if len(self.members) >= MAX_MEMBERS:
            self._rejects[GossipReject.MEMBERS_FULL] += 1
            return None
        if alive.incarnation == 0:
            return None
        member = SwimMember(
            name=alive.node,
            addr=alive.addr,
            port=alive.port,
            meta=alive.meta,
            vsn=alive.vsn[: len(VSN)],
            incarnation=0,
            state=MemberState.DEAD,
            changed=self._timers.now,
        )
        self.members.add(member)
        return member

    def _alive_about_me(self, alive: wire.Alive) -> None:
        """Refute a stale alive message that an earlier process sent under this node's name."""
        if self.leaving:
            return
        if (alive.addr, alive.port) != (self.me.addr, self.me.port):
            self._rejects[GossipReject.ADDRESS_CONFLICT] += 1
            return
        differs = (alive.meta, alive.vsn) != (self.me.meta, self.me.vsn)
        conflicts = differs and alive.incarnation == self.me.incarnation
        if conflicts or alive.incarnation > self.me.incarnation:
            self._refute(alive.incarnation, dead=False)

    def _accused(self, report: wire.Suspect | wire.Dead, host: str, port: int) -> None:
        """Handle a report that a member is suspect or dead, or has left."""
        if isinstance(report, wire.Dead) and report.node != report.from_:
            self._inform_accused(report)
        if isinstance(report, wire.Suspect):
            self._suspect(report)
        elif report.node in {self.name, report.from_}:
            self._dead(report)
        else:
            self._reported_dead(report)
        if report.node == self.name and not self.leaving:
            # The sender has not heard the refutation, and gossip may take long to reach it.
            self._send(alive_message(self.me), host, port)

    def _inform_accused(self, dead: wire.Dead) -> None:
        """Tell a member once that it was declared dead, even if it has refuted that since.

        Docker engines before 29.8 have then deleted its entries, so it must publish them again.
        """
        member = self.members.get(dead.node)
        if member is None or member.gone or dead.incarnation <= member.dead_at:
            return
        member.dead_at = dead.incarnation
        if not any(other.is_legacy for other in self.members):
            return
        if member is self.me:
            self.delegate.notify_declared_dead()
        else:
            self._send_to_member(member, [wire.encode_packet(dead)])

    def _suspect(self, suspect: wire.Suspect) -> None:
        member = self.members.get(suspect.node)
        if member is None or suspect.incarnation < member.incarnation or member.gone:
            return
        if member is self.me:
            self._refute(suspect.incarnation, dead=False)
            return
        member.incarnation = suspect.incarnation
        if member.name not in self._suspicions:
            self._open_suspicion(member, suspect.from_)
        elif not self._suspicions.confirm(member.name, suspect.from_):
            return
        self.broadcasts.put(member.name, wire.encode_packet(suspect))

    def _reported_dead(self, dead: wire.Dead) -> None:
        member = self.members.get(dead.node)
        if member is None or dead.incarnation < member.incarnation or member.gone:
            return
        member.incarnation = dead.incarnation
        if member.name not in self._suspicions:
            self._open_suspicion(member, dead.from_)
        self._suspicions.reported_dead(member.name, dead.from_)

    def _open_suspicion(self, member: SwimMember, from_: str) -> None:
        self._set_state(member, MemberState.SUSPECT)
        suspicion = Suspicion(
            from_, now=self._timers.now, members=len(self.members), timing=self.timing
        )
        self._suspicions.open(member, suspicion, self._next_seq_no())
        self.transport.log("gossip.member.suspected", member=member.name, suspected_by=from_)

    def _declare_dead(self, member: SwimMember, declared_by: str) -> None:
        from_ = declared_by or self.name
        self._dead(wire.Dead(incarnation=member.incarnation, node=member.name, from_=from_))

    def _dead(self, dead: wire.Dead) -> None:
        member = self.members.get(dead.node)
        if member is None or dead.incarnation < member.incarnation or member.gone:
            return
        if member is self.me and not self.leaving:
            self._refute(dead.incarnation, dead=True)
            return
        self._suspicions.close(member.name)
        self.broadcasts.put(member.name, wire.encode_packet(dead))
        member.incarnation = dead.incarnation
        left = dead.from_ == dead.node
        new_state = MemberState.LEFT if left else MemberState.DEAD
        self._set_state(member, new_state)
        if member is not self.me:
            self.transport.log(
                "gossip.member.down", member=member.name, left=left, declared_by=dead.from_
            )
            self.changes += 1
            self.delegate.notify_leave(member)

    def _refute(self, incarnation: int, *, dead: bool) -> None:
        """Refute a report about this node by announcing it as alive with a higher incarnation."""
        if incarnation >= MAX_INCARNATION:
            self._rejects[GossipReject.INCARNATION] += 1
            return
        self.me.incarnation = max(self.me.incarnation, incarnation) + 1
        self.awareness.apply(1)
        self._broadcast_alive(self.me)
        self.transport.log(
            "gossip.suspicion.refuted", "warning", incarnation=self.me.incarnation, dead=dead
        )
        if dead:
            self.delegate.notify_declared_dead()

    def _set_state(self, member: SwimMember, state: MemberState) -> None:
        if member.state is not state:
            member.state = state
            member.changed = self._timers.now

    def _broadcast_alive(self, member: SwimMember) -> None:
        self.broadcasts.put(member.name, wire.encode_packet(alive_message(member)))

    # -- gossip and push/pull --------------------------------------------------------------

    def _has_news(self) -> bool:
        has_news = self.broadcasts or self.delegate.broadcasts or self._doubts
        return len(self.members) > 1 and bool(has_news)

    def _gossip_tick(self) -> None:
        timing = self.timing
        now = self._timers.now

        def eligible(member: SwimMember) -> bool:
            recently_dead = (
                member.state is MemberState.DEAD and now - member.changed < timing.gossip_to_dead
            )
            return member is not self.me and (recently_dead or not member.gone)

        self._probe_doubted()
        for member in self.members.sample(timing.gossip_nodes, eligible):
            if parts := self._with_broadcasts([]):
                self._send_to_member(member, parts)

    def _push_pull_interval(self) -> float:
        """Return the interval between full state exchanges, which grows with the cluster's size."""
        count = len(self.members)
        scale = 1 if count <= 32 else math.ceil(math.log2(count) - 5) + 1
        return self.timing.push_pull_interval * scale

    def _push_pull_tick(self) -> None:
        self._timers.after(self._push_pull_interval(), self._push_pull_tick)
        for member in self.members.sample(1, self._is_alive_peer):
            self._push_pull(member.host, member.port, join=False, done=lambda: None)

    def join(self, host: str, port: int, done: Callable[[], None]) -> None:
        """Exchange member lists with the node at an address, and call ``done`` on success."""
        self._push_pull(host, port, join=True, done=done)

    def _push_pull(self, host: str, port: int, *, join: bool, done: Callable[[], None]) -> None:
        def merge(reply: wire.StreamMessage | None, error: str) -> None:
            if isinstance(reply, wire.PushPull):
                self._merge(reply)
                done()
            else:
                self.transport.log(
                    "gossip.push_pull.failed",
                    "debug",
                    host=host,
                    port=port,
                    join=join,
                    reason=error or "unexpected reply",
                )

        self.transport.send_request(
            self._full_state(join=join), host, port, timeout=self.timing.stream_timeout, done=merge
        )

    def _full_state(
        self, *, join: bool, newcomers: Iterable[wire.PushNodeState] = ()
    ) -> wire.PushPull:
        replaced = self._replaced(newcomers)
        return wire.PushPull(
            join=join,
            nodes=tuple(m.as_push_state() for m in self.members if m.name not in replaced),
            user_state=self.delegate.local_state(join=join),
        )

    def _replaced(self, newcomers: Iterable[wire.PushNodeState]) -> set[str]:
        """Return the names of members whose address has been taken over by a newer member.

        They are processes that were killed and restarted before anybody noticed. A restarted engine
        that is told that its former name is alive waits 30 seconds for a bulk sync with it.
        """
        newest: dict[tuple[bytes, int], SwimMember] = {}
        for member in self.members.living():
            address = (member.addr, member.port)
            if address not in newest or newest[address].changed <= member.changed:
                newest[address] = member
        taken = {
            (node.addr, node.port)
            for node in newcomers
            if node.state is MemberState.ALIVE and self.members.get(node.name) is None
        }
        replaced = set()
        for member in self.members.living():
            address = (member.addr, member.port)
            if member is not self.me and (address in taken or newest[address] is not member):
                replaced.add(member.name)
        return replaced

    def _merge(self, remote: wire.PushPull) -> None:
        """Merge a peer's member list.

        A peer that returns from a partition reports most members as dead. Suspecting them all would
        flood gossip, so they are only probed, a few at a time and in random order.
        """
        doubts = []
        for node in remote.nodes:
            if node.state is MemberState.ALIVE:
                self._alive(alive_message(node))
            elif node.state is MemberState.LEFT:
                self._dead(wire.Dead(incarnation=node.incarnation, node=node.name, from_=node.name))
            elif node.name == self.name:
                if node.state is MemberState.DEAD:
                    self.delegate.notify_declared_dead()
                self._suspect(
                    wire.Suspect(incarnation=node.incarnation, node=node.name, from_=self.name)
                )
            elif self.members.get(node.name) is not None:
                doubts.append((node.name, node.incarnation))
        self._rng.shuffle(doubts)
        self._doubts.update(doubts)
        if remote.user_state:
            self.delegate.merge_remote_state(remote.user_state)
