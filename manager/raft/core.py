"""The Raft algorithm as a state machine, without I/O, clock or randomness of its own.

The driver calls ``step`` for each message and ``tick`` at regular intervals, and carries out what
``ready`` returns. Equal inputs and an equal random generator give equal outputs.

**A message leaves only when the state that it claims is on disk.** ``_send`` holds back messages
that depend on unsaved state, and ``advance`` releases them when the write batch is on disk. While
one batch is being written, everything new collects for the next one.

The leader's logic is in ``leader``. Sources: Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm" (the paper), and Ongaro's dissertation.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

from manager.raft.config import MAX_PENDING_READS, RaftNodeConfig
from manager.raft.events import (
    DiskStalled,
    LeaderChanged,
    LogTruncated,
    MemberRemoved,
    MembershipChanged,
    MessageRejected,
    RaftEvent,
    RaftRejectReason,
    RaftRole,
    RoleChanged,
    SnapshotReceived,
    StateLost,
    StateOutdated,
)
from manager.raft.leader import RaftLeader
from manager.raft.log import RaftLog
from manager.raft.membership import ConfChange, RaftMembership
from manager.raft.messages import (
    Append,
    AppendReply,
    Body,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Outdated,
    PreVote,
    PreVoteReply,
    RaftEntry,
    RaftMessage,
    RaftSnapshot,
    ReadReply,
    ReadRequest,
    Removed,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from manager.raft.pace import HANDOVER_TICKS
from manager.raft.ready import HardState, ReadResult, Ready, StoredState, WriteBatch
from manager.raft.snapshots import SnapshotReceiver
from manager.raft.validation import find_fault
from manager.raft.write_timer import MAX_TICKS, WriteTimer
from manager.replication import DroppedError, LogMember, NotLeaderError
from swarm.errors import InvariantError

MAX_APPLY_ENTRIES = 1024
"""Maximum number of entries applied per round, so that other tasks can run in between."""

MAX_APPLY_BYTES = 32 * 1024
"""Maximum size of the entries applied per round, in bytes.

A single entry may be larger. The store needs up to a millisecond per KiB.
"""

STAGGER_TICKS = 2
"""Ticks by which followers stagger their campaigns after losing the leader.

This is long enough for one election.
"""

PREVIOUS_ROLES = {
    RaftRole.FOLLOWER: frozenset(RaftRole),
    RaftRole.PRE_CANDIDATE: frozenset(RaftRole) - {RaftRole.LEADER},
    # A follower becomes a candidate directly during a leadership transfer.
    RaftRole.CANDIDATE: frozenset({RaftRole.PRE_CANDIDATE, RaftRole.FOLLOWER}),
    # A pre-candidate can still receive the votes of its last election.
    RaftRole.LEADER: frozenset({RaftRole.CANDIDATE, RaftRole.PRE_CANDIDATE}),
}

CANDIDATES = frozenset({RaftRole.PRE_CANDIDATE, RaftRole.CANDIDATE})


class RaftCore:
    """The protocol state machine of one member of a Raft group."""

    def __init__(self, config: RaftNodeConfig, stored: StoredState, rng: random.Random) -> None:
        self.config = config
        self.id = config.raft_id
        self.rng = rng
        self.log = RaftLog(stored)
        self.term = stored.state.term
        """The highest term that this member has seen. It never decreases."""
        self.vote = stored.state.vote
        """The candidate that received this member's vote in ``term``."""
        self.role = RaftRole.FOLLOWER
        self.leader_id: int | None = None
        """The leader of ``term``, once it is known."""
        self.leader: RaftLeader | None = None
        """The leader-only state, or None while this member is not the leader."""
        self.removed = False
        """Whether this member was removed from the group. If so, it never campaigns again."""
        self._known_removals = self.log.committed_membership.removed
        self.events: list[RaftEvent] = []
        self.incarnation = stored.incarnation
        self.incarnations: dict[int, int] = {}
        """The highest start count seen from each member. Messages with lower ones are rejected."""
        # Elections.
        self.ticks = 0
        self.elapsed = 0
        """The election timer: ticks since the last leader message, granted vote or campaign."""
        self.timeout = 0
        """The randomized election timeout, in ticks."""
        self.leader_suspected = False
        """Whether the leader's connection has closed and no message has arrived from it since."""
        self._pre_votes: dict[int, bool] = {}
        self._votes: dict[int, bool] | None = None
        """The answers in this member's election for ``term``, for as long as it can be won."""
        self._saving_voters: dict[int, int] = {}
        """The tick at which each voter last said that it is saving its vote for this member."""
        self._election_until = 0
        """The tick until which this member lets the election that it has voted in proceed."""
        self._next_yield = 0
        """The earliest tick at which this member may hand over to one with a faster disk."""
        # Maps the ID (context) of each pending read to the tick at which it was requested.
        self._reads: dict[int, int] = {}
        self._read_results: list[ReadResult] = []
        self._last_context = self.incarnation << 32  # never reuses the context of an earlier start
        # Persistence.
        self._durable = (self.term, self.vote)
        """The (term, vote) pair that is currently on disk."""
        self._messages: list[RaftMessage] = []
        """Outgoing messages that are ready to be sent."""
        self._held: list[RaftMessage] = []
        """Outgoing messages held back until the next write batch is on disk."""
        self._syncing: list[RaftMessage] = []
        """Outgoing messages held back until the current write batch is on disk."""
        self._writing: WriteBatch | None = None
        self.writes = WriteTimer()
        self._snapshot_unsaved: RaftSnapshot | None = None
        """A snapshot to include in the next write batch."""
        self._receiver: SnapshotReceiver | None = None
        self._restore_unsaved: RaftSnapshot | None = None
        """A snapshot from the leader that is not on disk yet; nothing is applied meanwhile."""
        self._restore: RaftSnapshot | None = None
        """A snapshot on disk that the state machine has to load."""
        self._start(stored)

    def _start(self, stored: StoredState) -> None:
        own = LogMember(raft_id=self.id, node_id=self.config.node_id, addr=self.config.addr)
        if stored.empty and self.config.bootstrap:
            self.term = 1
            self._append_membership(RaftMembership(members={self.id: own}))
        if stored.snapshot.index:
            self._restore = stored.snapshot
        self.removed = self.id in self.log.committed_membership.removed
        self._reset_timeout()
        if self.log.membership.members:
            self._report_membership()

    def _append_membership(self, membership: RaftMembership) -> None:
        index = self.log.last_index + 1
        data = membership.encode()
        self.log.append(
            RaftEntry(index=index, term=self.term, kind=EntryKind.MEMBERSHIP, data=data)
        )

    # Interface for the driver -------------------------------------------------------------------

    def step(self, message: RaftMessage) -> None:
        """Handle a message from the network. Never raises, whatever a peer sent."""
        reason = self._check_sender(message)
        if reason is None and isinstance(message.body, Outdated):
            reason = self._handle_outdated(message.sender, message.body)
        elif reason is None:
            if message.sender in self.log.membership.members:
                self.incarnations[message.sender] = message.incarnation
            reason = self._handle(message)
        self._report_rejection(message, reason)

    def tick(self, patience: int = 0, skipped: int = 0) -> None:
        """Advance the logical clock by one tick, which may trigger heartbeats or an election.

        Args:
            patience: the number of further ticks for which other members may be silent.
            skipped: the number of ticks that the driver has left out because it was late.
        """
        self.ticks += 1
        self._check_reads(patience)
        if self._writing is not None:
            self.writes.elapsed += 1
        if self.leader is not None:
            if not self.leader.tick(patience, skipped):
                self._become(RaftRole.FOLLOWER, self.term)
            elif self.leader.is_stalled(patience):
                self.events.append(DiskStalled(term=self.term))
                self.leader.resign()
                self._become(RaftRole.FOLLOWER, self.term)
            return
        self.elapsed += 1
        if (self.term, self.vote) != self._durable:
            self._announce_saving()
        elif self._votes is not None:
            self._sustain_election(self._votes)
        if self.elapsed >= self.timeout + self._extra_ticks(patience):
            if self.electable and not (self.writes.is_overdue or self._is_saving_vote):
                self._campaign_pre_vote()
            else:
                self.elapsed = 0
                self._set_leader(None)

    def ready(self) -> Ready:
        """Return all pending work. May also be called while a batch is being written."""
        if self.leader is not None:
            self.leader.send_pending()
        batch = self._next_batch()
        restore: RaftSnapshot | None = None
        committed: tuple[RaftEntry, ...] = ()
        if self._restore_unsaved is None:
            restore = self._restore
            self._restore = None
            if restore is not None:
                self.log.applied = restore.index
            committed = self.log.take_committed(
                max_bytes=MAX_APPLY_BYTES, max_entries=MAX_APPLY_ENTRIES
            )
        ready = Ready(
            messages=tuple(self._messages),
            batch=batch,
            restore=restore,
            committed=committed,
            reads=tuple(self._read_results),
            events=tuple(self.events),
        )
        self._messages.clear()
        self._read_results.clear()
        self.events.clear()
        return ready

    def advance(self) -> None:
        """Record that the last write batch is on disk, and release the messages that need it."""
        batch = self._writing
        self._writing = None
        if batch is None:
            raise InvariantError("advance() was called, but no batch is being written.")
        ticks = self.writes.elapsed if batch.entries else 0
        self.writes.finish()
        was_saving_vote = self._is_saving_vote
        self.log.saved = self.log.saving
        self._durable = batch.state.term, batch.state.vote
        if was_saving_vote and self.leader_id is None:
            self._await_election()
        if batch.snapshot is not None and batch.snapshot is self._restore_unsaved:
            self._restore = self._restore_unsaved
            self._restore_unsaved = None
        released = self._syncing
        self._syncing = []
        self._release(released)
        if self.leader is not None:
            self.leader.note_saved(ticks)
            self._check_removal()
        if self.leader and self.ticks >= self._next_yield and self.leader.yield_to_faster_voter():
            self._next_yield = self.ticks + HANDOVER_TICKS

    def propose(self, data: bytes) -> tuple[int, int]:
        """Append a command to the leader's log and return its (index, term).

        Raises:
            NotLeaderError: this member is not the leader, or is transferring leadership.
            DroppedError: too many bytes are uncommitted.
            InvalidArgumentError: larger than MAX_ENTRY_BYTES.
        """
        return self._require_leader().propose(data), self.term

    def change_membership(self, change: ConfChange) -> tuple[int, int]:
        """Append a membership change and return its (index, term).

        Raises:
            NotLeaderError: this member is not the leader.
            ConfChangeRejectedError: the change is invalid or currently unsafe. See its ``reason``.
        """
        index = self._require_leader().change_membership(change)
        self._report_membership()
        return index, self.term

    def transfer_leadership(self, to: int | None = None) -> int:
        """Start a leadership transfer and return the Raft ID of its target.

        Args:
            to: the Raft ID of a voter. The default is the one with the most complete log.

        Raises:
            NotLeaderError: this member is not the leader.
            ConfChangeRejectedError: UNKNOWN, NOT_VOTER, TRANSFERRING or NO_TARGET.
        """
        return self._require_leader().start_transfer(to)

    def request_read(self) -> int:
        """Request a read index for a linearizable read; ``Ready.reads`` contains the answer.

        Returns:
            The context of the request, by which to recognise the answer.

        Raises:
            DroppedError: too many reads are pending.
        """
        if len(self._reads) >= MAX_PENDING_READS:
            raise DroppedError("Too many reads are waiting for a majority of managers; try again.")
        self._last_context += 1
        self._reads[self._last_context] = self.ticks
        self._send_read_requests([self._last_context])
        return self._last_context

    def campaign(self) -> None:
        """Start an election now instead of waiting for the timeout."""
        if self.leader is None and self.electable:
            self._campaign_pre_vote()

    def compact(self, index: int, data: bytes) -> None:
        """Replace old log entries with a snapshot of the state machine, taken at ``index``."""
        if index > self.log.snapshot.index:
            self._snapshot_unsaved = self.log.compact(
                index, data, trailing=self.config.trailing_entries
            )

    def report_disconnected(self, raft_id: int) -> None:
        """Handle the loss of a member's connection, which may mean that the leader has died.

        The followers then wait for only a fraction of the election timeout. This is safe: a live
        leader is heard from again before that, and members that still hear it reject the pre-vote.
        All followers notice at the same moment, so their campaigns are staggered.
        """
        following = self.role is RaftRole.FOLLOWER and raft_id == self.leader_id
        if following and not self.leader_suspected:
            self.leader_suspected = True
            rank = sum(voter < self.id for voter in self.log.membership.voters - {raft_id})
            wait = max(self.config.election_ticks // 3, self.config.heartbeat_ticks + 1)
            self.timeout = min(self.timeout, self.elapsed + wait + STAGGER_TICKS * rank)

    def report_unreachable(self, raft_id: int) -> None:
        """Record that a message to member ``raft_id`` could not be delivered."""
        if self.leader is not None:
            self.leader.note_unreachable(raft_id)

    @property
    def electable(self) -> bool:
        """Whether this member may stand for election.

        A voter may do so until its removal is committed. The others may not have that entry yet,
        and then they cannot elect a leader without this member (dissertation 4.2.2).
        """
        voters = self.log.membership.voters | self.log.committed_membership.voters
        return self.id in voters and not self.removed

    @property
    def is_only_voter(self) -> bool:
        """Whether this member forms a majority by itself."""
        return self.log.membership.voters == {self.id}

    def not_leader_error(self) -> NotLeaderError:
        """Build a NotLeaderError with the current leader's ID and address, if they are known."""
        member = self.log.membership.members.get(self.leader_id or 0)
        leader_addr = member.addr if member else None
        return NotLeaderError(self.leader_id, leader_addr)

    def _require_leader(self) -> RaftLeader:
        if self.leader is None:
            raise self.not_leader_error()
        return self.leader

    # Persistence --------------------------------------------------------------------------------

    def _send(
        self, to: int, body: Body, *, term: int | None = None, after_sync: bool = False
    ) -> None:
        """Send a message as soon as the state on which it depends is on disk.

        Args:
            to: the recipient; may be this member.
            body: the content.
            term: overrides the current term, for pre-votes.
            after_sync: whether the message must wait until unsaved entries or a snapshot are on
                disk. Unsaved terms and votes are handled without this flag.
        """
        message = self._envelope(to, body, self.term if term is None else term)
        if after_sync or (self.term, self.vote) != self._durable:
            self._held.append(message)
        else:
            self._release([message])

    def _envelope(self, to: int, body: Body, term: int) -> RaftMessage:
        return RaftMessage(
            cluster=self.config.cluster_id,
            sender=self.id,
            to=to,
            term=term,
            incarnation=self.incarnation,
            body=body,
        )

    def _release(self, messages: Iterable[RaftMessage]) -> None:
        for message in messages:
            if message.to == self.id:
                self._report_rejection(message, self._handle(message))
            else:
                self._messages.append(message)

    def _next_batch(self) -> WriteBatch | None:
        """Return the unsaved state as a batch, or None if there is none or a write is pending."""
        if self._writing is not None:
            return None
        entries = self.log.unsaved()
        held = self._held
        self._held = []
        if (self.term, self.vote) == self._durable and not entries and not self._snapshot_unsaved:
            # The state that these messages depend on was saved in the previous batch.
            self._release(held)
            return None
        self._writing = WriteBatch(
            state=HardState(term=self.term, vote=self.vote, commit=self.log.commit),
            entries=entries,
            first_index=self.log.first_index,
            prev_term=self.log.prev_term,
            keep_to=self.log.saving,
            snapshot=self._snapshot_unsaved,
        )
        self.log.saving = self.log.last_index
        self._snapshot_unsaved = None
        self._syncing = held
        return self._writing

    # Roles and terms ------------------------------------------------------------------------------

    def _become(self, role: RaftRole, term: int, leader_id: int | None = None) -> None:
        """Switch this member to the given Raft role and term."""
        if self.role not in PREVIOUS_ROLES[role] or term < self.term:
            raise InvariantError(f"{self.role} in {self.term} cannot become {role} in {term}.")
        if role is not RaftRole.FOLLOWER or (role, term) != (self.role, self.term):
            self.events.append(RoleChanged(role=role, term=term))
        if self.leader is not None:
            self.leader = None
            for context in list(self._reads):
                self._finish_read(context, None)
        if term != self.term:
            self.term = term
            self.vote = None
            # The state that these messages depend on may never be saved, because the new leader can
            # replace entries before they are written.
            self._held.clear()
        self.role = role
        self.elapsed = 0
        self._reset_timeout()
        self._pre_votes = {}
        if role is not RaftRole.PRE_CANDIDATE:
            self._saving_voters = {}
            self._election_until = 0
            self._votes = {} if role is RaftRole.CANDIDATE else None
        self._set_leader(leader_id)

    def _reset_timeout(self) -> None:
        election_ticks = self.config.election_ticks
        self.timeout = self.rng.randrange(election_ticks, 2 * election_ticks)
        self.leader_suspected = False

    def _set_leader(self, leader_id: int | None) -> None:
        if leader_id != self.leader_id:
            self.leader_id = leader_id
            self.events.append(LeaderChanged(leader=leader_id, term=self.term))
            self._send_read_requests(self._reads)

    def _check_removal(self) -> None:
        """Handle newly committed member removals. A leader that was removed steps down.

        The leader notifies the removed members, because they no longer receive the log and may no
        longer be allowed to connect.
        """
        removed = self.log.committed_membership.removed
        if self.leader is not None and len(removed) > len(self._known_removals):
            for raft_id in sorted(removed - self._known_removals - {self.id}):
                self._send(raft_id, Removed())
        self._known_removals = removed
        if self.id in removed:
            self._note_removed()
            if self.leader is not None:
                self.leader.resign()
                self._become(RaftRole.FOLLOWER, self.term)

    def _note_removed(self) -> None:
        if not self.removed:
            self.removed = True
            self.events.append(MemberRemoved(term=self.term))

    def _report_membership(self) -> None:
        membership = self.log.membership
        self.events.append(
            MembershipChanged(
                index=self.log.membership_index,
                voters=tuple(sorted(membership.voters)),
                learners=tuple(sorted(membership.members.keys() - membership.voters)),
            )
        )

    # Incoming messages ----------------------------------------------------------------------------

    def _report_rejection(self, message: RaftMessage, reason: RaftRejectReason | None) -> None:
        if reason is not None:
            self.events.append(
                MessageRejected(
                    reason=reason,
                    message=type(message.body).__name__,
                    sender=message.sender,
                    term=message.term,
                )
            )

    def _check_sender(self, message: RaftMessage) -> RaftRejectReason | None:
        """Return why a message has an invalid sender, recipient or content, or None if valid."""
        sender = message.sender
        body = message.body
        if message.cluster != self.config.cluster_id:
            return RaftRejectReason.OTHER_CLUSTER
        if message.to != self.id or sender == self.id:
            return RaftRejectReason.WRONG_RECIPIENT
        seen = self.incarnations.get(sender, 0)
        if message.incarnation < seen:
            # If the sender still runs, its disk was replaced by an old copy.
            if not isinstance(body, Outdated):
                self._send(sender, Outdated(incarnation=message.incarnation, seen=seen))
            return RaftRejectReason.STALE_INCARNATION
        fault = find_fault(message)
        if fault is not None:
            return fault
        removed = self.log.membership.removed & self.log.committed_membership.removed
        # A leader that has removed itself still sends the commit index.
        if sender in removed and sender != self.leader_id and not isinstance(body, Outdated):
            # The sender no longer receives the log, so it cannot learn about its removal there.
            if not isinstance(body, Removed):
                self._send(sender, Removed())
            return RaftRejectReason.REMOVED_MEMBER
        return None

    def _handle_outdated(self, sender: int, body: Outdated) -> RaftRejectReason | None:
        known = sender in self.log.membership.members
        if not known or body.incarnation != self.incarnation or body.seen <= self.incarnation:
            return RaftRejectReason.STALE_REPLY
        self.events.append(StateOutdated(incarnation=body.incarnation, seen=body.seen))
        return None

    def _handle(self, message: RaftMessage) -> RaftRejectReason | None:
        """Handle a message, or return why it is rejected."""
        sender = message.sender
        body = message.body
        if isinstance(body, Removed):
            return self._handle_removed(sender)  # A removal is final, regardless of the term.
        if message.term < self.term:
            self._answer_older_term(sender, body)
            return RaftRejectReason.OLDER_TERM
        if message.term > self.term:
            transfer = isinstance(body, Vote) and body.transfer
            if isinstance(body, PreVote | Vote) and self._has_leader_lease and not transfer:
                return RaftRejectReason.LEASE
            if isinstance(body, PreVote) and self._is_electing:
                return RaftRejectReason.VOTED
            # A pre-vote carries a proposed term, which no member has entered yet.
            if not isinstance(body, PreVote | PreVoteReply) or body == PreVoteReply(granted=False):
                from_leader = isinstance(body, Append | Heartbeat | SnapshotChunk)
                leader_id = sender if from_leader else None
                self._become(RaftRole.FOLLOWER, message.term, leader_id)
        match body:
            case Append() | Heartbeat() | SnapshotChunk() if self.leader is None:
                return self._handle_from_leader(sender, body)
            case AppendReply() | HeartbeatReply() | SnapshotReply() | ReadRequest() if self.leader:
                reason = self.leader.handle(sender, body)
                self._check_removal()
                return reason
            case HeartbeatReply() if self._votes is not None:
                self._saving_voters[sender] = self.ticks
                return None
            case ReadReply() if self.leader_id in {None, sender}:
                self._finish_read(body.context, body.index)
                return None
            case PreVote() | Vote():
                return self._handle_vote_request(sender, body, message.term)
            case PreVoteReply() | VoteReply() if self.role in CANDIDATES:
                return self._handle_vote_reply(sender, body, message.term)
            case TimeoutNow() if self.role is RaftRole.FOLLOWER:
                return self._handle_timeout_now(sender)
        return RaftRejectReason.UNEXPECTED

    def _answer_older_term(self, sender: int, body: Body) -> None:
        """Reply to a message from an older term, so that its sender discovers the current term.

        Consider a member that campaigned while it was cut off, and so has a higher term than the
        group. It rejects the leader, and because of pre-vote its own campaigns do not spread its
        term. The leader must learn the term from an answer, or the member could never return.
        """
        if isinstance(body, Append | Heartbeat | SnapshotChunk):
            self._send(sender, AppendReply(index=0))
        elif isinstance(body, PreVote):
            self._send(sender, PreVoteReply(granted=False))

    def _handle_removed(self, sender: int) -> RaftRejectReason | None:
        if self.leader is not None:
            return RaftRejectReason.UNEXPECTED
        if sender not in self.log.membership.members:
            return RaftRejectReason.NON_MEMBER
        self._note_removed()
        if self.role is not RaftRole.FOLLOWER:
            self._become(RaftRole.FOLLOWER, self.term)
        return None

    # Elections (paper 5.2 and 5.4.1; pre-vote: dissertation 9.6)

    @property
    def _has_leader_lease(self) -> bool:
        """Whether a leader was active so recently that vote requests must be rejected.

        See section 4.2.3 of the dissertation.
        """
        if self.leader is not None:
            return True
        recently = self.elapsed < self.config.election_ticks and not self.leader_suspected
        return self.leader_id is not None and recently

    @property
    def _is_saving_vote(self) -> bool:
        """Whether this member is still saving its vote, so that no new election should start."""
        return self.vote is not None and (self.term, self.vote) != self._durable

    @property
    def _is_electing(self) -> bool:
        """Whether this member has voted in an election that may be about to succeed."""
        is_awaited = self.leader_id is None and self.ticks < self._election_until
        return is_awaited or self._is_saving_vote

    def _extra_ticks(self, patience: int) -> int:
        """Return how much longer than its election timeout this member waits.

        An election takes two writes, so a member with a slow disk gives a silent leader that long
        to return. This also lets members with faster disks campaign first.
        """
        if self.leader_suspected:
            return 0
        return patience if self.leader_id is None else max(patience, self.writes.two_writes)

    def _await_election(self) -> None:
        """Restart the election timer, and ignore the pre-votes of rivals for a moment."""
        self.elapsed = 0
        self._election_until = self.ticks + self.config.election_ticks // 2

    def _announce_saving(self) -> None:
        """Tell the leader or the chosen candidate that this member is saving its term or vote.

        The message claims nothing about the disk, so it is not held back. It stops when the disk
        counts as stalled, so that an election does not wait for ever.
        """
        chosen = self.leader_id or self.vote
        if chosen and chosen != self.id and self.writes.elapsed < MAX_TICKS:
            self._messages.append(self._envelope(chosen, HeartbeatReply(), self.term))

    def _sustain_election(self, votes: dict[int, bool]) -> None:
        """Repeat this candidate's request, and wait while the missing votes are being saved.

        The request also goes to those who have granted it, if the others complete a majority. All
        of these then ignore pre-votes, so no rival can find a majority of its own.
        """
        oldest = self.ticks - self.config.election_ticks // 2
        promised = {voter: True for voter, tick in self._saving_voters.items() if tick >= oldest}
        answers = promised | votes
        recipients = self.log.membership.voters - answers.keys()
        if self.log.membership.vote_result(answers):
            self._await_election()
            recipients |= {voter for voter, granted in votes.items() if granted}
        elif self.role is not RaftRole.CANDIDATE:
            return
        body = Vote(last_index=self.log.last_index, last_term=self.log.last_term)
        for voter in sorted(recipients - {self.id}):
            self._send(voter, body)

    def _campaign_pre_vote(self) -> None:
        """Start a pre-vote, which tests whether an election can be won without raising the term."""
        self._become(RaftRole.PRE_CANDIDATE, self.term)
        self._pre_votes[self.id] = True
        if self.log.membership.vote_result(self._pre_votes):
            self._campaign()
            return
        body = PreVote(last_index=self.log.last_index, last_term=self.log.last_term)
        for voter in sorted(self.log.membership.voters - {self.id}):
            self._send(voter, body, term=self.term + 1)

    def _campaign(self, *, transfer: bool = False) -> None:
        """Start an election in a new term. This member's vote counts once it is on disk."""
        self._become(RaftRole.CANDIDATE, self.term + 1)
        self.vote = self.id
        voters = self.log.membership.voters
        if self.id in voters:
            self._send(self.id, VoteReply(granted=True))
        body = Vote(last_index=self.log.last_index, last_term=self.log.last_term, transfer=transfer)
        for voter in sorted(voters - {self.id}):
            self._send(voter, body)

    def _handle_vote_request(
        self, sender: int, body: PreVote | Vote, term: int
    ) -> RaftRejectReason | None:
        """Grant or deny a request for a vote or pre-vote.

        A member votes once per term, and only for a candidate whose log is at least as up to date
        as its own.

        Learners and members that do not know the candidate also answer, because the candidate may
        have a newer membership (dissertation 4.2.2).
        """
        pre_vote = isinstance(body, PreVote)
        may_vote = (
            self.vote == sender
            or (self.vote is None and self.leader_id is None)
            or (pre_vote and term > self.term)
        )
        complete = (body.last_term, body.last_index) >= (self.log.last_term, self.log.last_index)
        granted = may_vote and complete
        if pre_vote:
            reply_term = term if granted else self.term
            self._send(sender, PreVoteReply(granted=granted), term=reply_term)
        else:
            if granted:
                self.vote = sender
                self._await_election()
            self._send(sender, VoteReply(granted=granted))
        if granted:
            return None
        return RaftRejectReason.VOTED if complete else RaftRejectReason.BEHIND

    def _handle_vote_reply(
        self, sender: int, body: PreVoteReply | VoteReply, term: int
    ) -> RaftRejectReason | None:
        """Count a vote or pre-vote.

        A vote still counts after the election has timed out, until the next one starts. Otherwise,
        members whose disks need longer than the election timeout could never elect a leader.
        """
        pre_vote = isinstance(body, PreVoteReply)
        votes = self._votes
        if pre_vote:
            is_asking = self.role is RaftRole.PRE_CANDIDATE and not self._is_electing
            votes = self._pre_votes if is_asking else None
        expected_term = self.term + 1 if pre_vote and body.granted else self.term
        if votes is None or term != expected_term:
            return RaftRejectReason.STALE_REPLY
        if sender not in self.log.membership.voters:
            return RaftRejectReason.NON_MEMBER
        votes.setdefault(sender, body.granted)
        won = self.log.membership.vote_result(votes)
        if won and pre_vote:
            self._campaign()
        elif won:
            self._lead()
        elif won is False:
            self._become(RaftRole.FOLLOWER, self.term)
        return None

    def _lead(self) -> None:
        self._become(RaftRole.LEADER, self.term, leader_id=self.id)
        self.leader = RaftLeader(
            self.config,
            self.log,
            self.term,
            self.writes,
            send=self._send,
            report=self.events.append,
        )
        self._send_read_requests(self._reads)

    def _handle_timeout_now(self, sender: int) -> RaftRejectReason | None:
        """Start an immediate election because the leader is transferring leadership here."""
        if not self.electable or self.leader_id not in {None, sender}:
            return RaftRejectReason.UNEXPECTED
        self._next_yield = self.ticks + HANDOVER_TICKS
        self._campaign(transfer=True)
        return None

    # Replication (paper 5.3 and 7)

    def _handle_from_leader(
        self, sender: int, body: Append | Heartbeat | SnapshotChunk
    ) -> RaftRejectReason | None:
        if self.role is not RaftRole.FOLLOWER:
            self._become(RaftRole.FOLLOWER, self.term, leader_id=sender)
        elif self.leader_id not in {None, sender}:
            return RaftRejectReason.TWO_LEADERS
        self.elapsed = 0
        if self.leader_suspected:
            self._reset_timeout()
        self._set_leader(sender)
        if isinstance(body, Append):
            reason = self._handle_append(sender, body)
        elif isinstance(body, Heartbeat):
            reason = self._handle_heartbeat(sender, body)
        else:
            reason = self._handle_snapshot_chunk(sender, body)
        self._check_removal()
        return reason

    def _handle_append(self, sender: int, body: Append) -> RaftRejectReason | None:
        log = self.log
        if body.prev_index < log.commit:
            # An old message: committed entries are known to match.
            self._confirm(sender, log.commit)
            return None
        if log.term_of(body.prev_index) != body.prev_term:
            index, term = log.last_match(body.prev_index, body.prev_term)
            self._send(
                sender,
                AppendReply(index=body.prev_index, rejected=True, hint_index=index, hint_term=term),
            )
            return RaftRejectReason.LOG_GAP
        before = log.membership_index, log.membership
        conflict = log.merge(body.entries)
        if conflict is not None:
            self.events.append(LogTruncated(index=conflict))
        if (log.membership_index, log.membership) != before:
            self._report_membership()
        last = body.prev_index + len(body.entries)
        log.commit_to(min(body.commit, last))
        self._confirm(sender, last)
        return None

    def _confirm(self, leader_id: int, index: int) -> None:
        """Confirm that this member has the leader's log up to ``index``, once it is on disk."""
        durable = index <= self.log.saved and self._restore_unsaved is None
        self._send(leader_id, AppendReply(index=index), after_sync=not durable)

    def _handle_heartbeat(self, sender: int, body: Heartbeat) -> RaftRejectReason | None:
        if body.commit > self.log.last_index:
            # The leader sends no index that this member has not confirmed.
            self.events.append(StateLost(confirmed=body.commit, last_index=self.log.last_index))
            return RaftRejectReason.IMPOSSIBLE_INDEX
        self.log.commit_to(body.commit)
        self._send(sender, HeartbeatReply(round=body.round))
        return None

    def _handle_snapshot_chunk(self, sender: int, chunk: SnapshotChunk) -> RaftRejectReason | None:
        log = self.log
        receiver = self._receiver
        if chunk.index <= log.commit or log.term_of(chunk.index) == chunk.snapshot_term:
            # The log already has these entries.
            log.commit_to(chunk.index)
            self._receiver = None
            self._confirm(sender, log.commit)
            return None
        if receiver is None or not receiver.accepts(chunk):
            if (
                receiver is not None
                and receiver.leader_term == self.term
                and chunk.index < receiver.first.index
            ):
                return RaftRejectReason.STALE_REPLY
            receiver = self._receiver = SnapshotReceiver(chunk, self.term)
        receiver.leader_term = self.term
        if not receiver.add(chunk):
            self._send(sender, SnapshotReply(index=chunk.index, offset=len(receiver.data)))
            return None
        self._receiver = None
        snapshot = receiver.finish()
        if snapshot is None:
            self._send(sender, SnapshotReply(index=chunk.index, offset=0))
            return RaftRejectReason.BAD_DIGEST
        log.restore(snapshot)
        self._restore_unsaved = self._snapshot_unsaved = snapshot
        self._report_membership()
        self.events.append(SnapshotReceived(index=snapshot.index))
        self._confirm(sender, snapshot.index)
        return None

    # Linearizable reads requested by this member

    def _send_read_requests(self, contexts: Iterable[int]) -> None:
        """Request read indexes from the leader, if one is known."""
        if self.leader_id is None:
            return
        for context in contexts:
            if self.leader is not None:
                self.leader.request_read((self.id, context))
            elif self.leader_id != self.id:
                self._send(self.leader_id, ReadRequest(context=context))

    def _check_reads(self, patience: int) -> None:
        """Fail the reads that have timed out, and resend the others in case a message was lost."""
        oldest = self.ticks - 2 * self.config.election_ticks - patience
        if self.leader_id is not None and self.log.term_of(self.log.commit) != self.term:
            oldest -= MAX_TICKS  # A new leader answers only after its first entry is saved.
        for context, started in list(self._reads.items()):
            if started < oldest:
                self._finish_read(context, None)
        if self.leader is None and self.ticks % self.config.heartbeat_ticks == 0:
            self._send_read_requests(self._reads)

    def _finish_read(self, context: int, index: int | None) -> None:
        if self._reads.pop(context, None) is not None:
            self._read_results.append(ReadResult(context=context, index=index))
