"""Leader-only state and logic. The core creates a RaftLeader for each term that it leads.

It replicates the log, commits entries, confirms linearizable reads, checks membership changes and
transfers leadership.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from manager.raft.config import (
    CAUGHT_UP_ENTRIES,
    MAX_APPEND_BYTES,
    MAX_APPEND_ENTRIES,
    MAX_ENTRY_BYTES,
    MAX_PENDING_READS,
    MAX_UNCOMMITTED_BYTES,
    RaftNodeConfig,
)
from manager.raft.errors import ConfChangeRejectedError, ConfChangeRejection
from manager.raft.events import (
    DiskSlow,
    QuorumLost,
    RaftEvent,
    RaftRejectReason,
    SnapshotSent,
    TransferAborted,
    TransferStarted,
)
from manager.raft.log import RaftLog
from manager.raft.membership import ConfChange, ConfChangeType
from manager.raft.messages import (
    ENTRY_OVERHEAD_BYTES,
    Append,
    AppendReply,
    Body,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    RaftEntry,
    ReadReply,
    ReadRequest,
    SnapshotReply,
    TimeoutNow,
)
from manager.raft.pace import WINS
from manager.raft.progress import FollowerProgress, ProgressState
from manager.raft.write_timer import MAX_TICKS, WriteTimer
from manager.replication import DroppedError, NotLeaderError
from swarm.errors import InvalidArgumentError

ReadId: TypeAlias = tuple[int, int]
"""Identifies a pending read by the requester's Raft ID and its request number (context)."""


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress; meanwhile the leader accepts no proposals."""

    to: int
    deadline: int
    """The leader's tick count at which it gives up."""
    told: bool = False
    """Whether the target has caught up and was sent TimeoutNow to start its election."""


class RaftLeader:
    """The leader's state for one term.

    Attributes:
        progress: the replication progress of every other current member.
        transfer: the leadership transfer in progress, or None.
        uncommitted_bytes: size of the entries after the commit index.
        ticks_behind: ticks for which the leader's current write has outlasted those of a majority.
            This stays low if all disks are slow, where another leader would be no better.
    """

    def __init__(
        self,
        config: RaftNodeConfig,
        log: RaftLog,
        term: int,
        writes: WriteTimer,
        *,
        send: Callable[[int, Body], None],
        report: Callable[[RaftEvent], None],
    ) -> None:
        """Initialize the leader's state and append the no-op entry that starts its term.

        Args:
            config: this member's configuration.
            log: the Raft log, which is shared with the core.
            term: the term in which this member leads.
            writes: the timer of this member's own writes.
            send: sends a message to a member, which may be this one.
            report: called with each event.
        """
        self._config = config
        self._log = log
        self._term = term
        self._send = send
        self._report = report
        self._ticks = 0
        self._writes = writes
        self.ticks_behind = 0
        self.progress: dict[int, FollowerProgress] = {}
        self.transfer: Transfer | None = None
        self.uncommitted_bytes = log.size_between(log.commit, log.last_index)
        self._new_reads: dict[ReadId, None] = {}
        """Read requests that are waiting for the next heartbeat round, in order of arrival."""
        self._confirming_reads: deque[tuple[int, int, ReadId]] = deque()
        """Reads that await confirmation, as (heartbeat round, read index, read), oldest first."""
        self._read_round = 0
        self._track_members()
        # Committing an entry of the current term also commits all entries before it.
        self.append(EntryKind.NOOP, b"")

    def _track_members(self) -> None:
        others = self._log.membership.members.keys() - {self._config.raft_id}
        for raft_id in self.progress.keys() - others:
            del self.progress[raft_id]
        for raft_id in sorted(others - self.progress.keys()):
            self.progress[raft_id] = FollowerProgress(next=self._log.last_index + 1)

    # Proposals --------------------------------------------------------------------------------

    def propose(self, data: bytes) -> int:
        """Append a command and return its index; see :meth:`manager.raft.core.RaftCore.propose`."""
        if self.transfer is not None:
            raise NotLeaderError
        if len(data) > MAX_ENTRY_BYTES:
            raise InvalidArgumentError(
                f"A change of {len(data)} bytes exceeds the limit of {MAX_ENTRY_BYTES} bytes."
            )
        if self.uncommitted_bytes + len(data) + ENTRY_OVERHEAD_BYTES > MAX_UNCOMMITTED_BYTES:
            raise DroppedError(
                "Too many changes are waiting for a majority of managers; try again."
            )
        return self.append(EntryKind.COMMAND, data)

    def append(self, kind: EntryKind, data: bytes) -> int:
        """Append an entry and return its index. The next ``send_pending`` sends it."""
        entry = RaftEntry(index=self._log.last_index + 1, term=self._term, kind=kind, data=data)
        self._log.append(entry)
        self.uncommitted_bytes += entry.size
        if kind is EntryKind.MEMBERSHIP:
            self._track_members()
            self._answer_confirmed_reads()  # Reads may be waiting for a removed member.
        return entry.index

    def change_membership(self, change: ConfChange) -> int:
        """Append a membership change if it is safe now, and return its index.

        Raises:
            ConfChangeRejectedError: see its reason.
        """

        def rejected(reason: ConfChangeRejection) -> ConfChangeRejectedError:
            return ConfChangeRejectedError(reason, change.raft_id)

        log = self._log
        if self.transfer is not None:
            raise rejected(ConfChangeRejection.TRANSFERRING)
        if log.membership_index > log.commit:
            raise rejected(ConfChangeRejection.PENDING)
        if not self._term_started:
            # Otherwise two leaders could each have an uncommitted change of the same older
            # membership, and their majorities might not overlap (Ongaro's correction of 2015).
            raise rejected(ConfChangeRejection.TERM_NOT_STARTED)
        membership = log.membership.apply(change)
        if change.kind is ConfChangeType.PROMOTE and not self._caught_up(change.raft_id):
            raise rejected(ConfChangeRejection.NOT_CAUGHT_UP)
        if change.kind in {ConfChangeType.PROMOTE, ConfChangeType.REMOVE}:
            active = self.active_members() & membership.voters
            if len(active) < membership.quorum:
                raise rejected(ConfChangeRejection.QUORUM)
        return self.append(EntryKind.MEMBERSHIP, membership.encode())

    def _caught_up(self, raft_id: int) -> bool:
        """Return whether a learner is close enough to the end of the log to vote without delays."""
        progress = self.progress[raft_id]
        return (
            raft_id in self.active_members()
            and progress.state is ProgressState.REPLICATE
            and progress.match + CAUGHT_UP_ENTRIES >= self._log.last_index
        )

    @property
    def _term_started(self) -> bool:
        return self._log.term_of(self._log.commit) == self._term

    # Time -------------------------------------------------------------------------------------

    def tick(self, patience: int = 0, skipped: int = 0) -> bool:
        """Advance the clock by one tick. Return False if the leader has lost its quorum."""
        self._ticks += 1
        self._count_delays(skipped)
        timeout = self._config.election_ticks
        if self._ticks % timeout == 0:
            membership = self._log.membership
            active = self._heard_within(timeout + patience) & membership.voters
            if len(active) < membership.quorum:
                self._report(QuorumLost(term=self._term, active=tuple(sorted(active))))
                return False
        if self.transfer is not None and self._ticks >= self.transfer.deadline:
            self._report(TransferAborted(to=self.transfer.to))
            self.transfer = None
        for progress in self.progress.values():
            if progress.snapshot is not None:
                progress.snapshot.idle_ticks += 1
                if progress.snapshot.idle_ticks >= timeout // 2:
                    progress.snapshot.retry()
        if self._ticks % self._config.heartbeat_ticks == 0:
            self._broadcast_heartbeat()
        return True

    def _count_delays(self, skipped: int) -> None:
        log = self._log
        self.ticks_behind += log.saved < log.commit
        for progress in self.progress.values():
            has_replied = progress.last_heard == self._ticks - 1
            progress.silent_ticks += 1 if has_replied else 1 + skipped
            progress.ticks_behind += progress.match < log.saved
            progress.pace.tick(progress.match, log.last_index)

    def is_stalled(self, patience: int) -> bool:
        """Return whether the leader's disk is so far behind that an election would be quicker."""
        if self.ticks_behind < self._writes.timeout + patience:
            return False
        successor = self._best_successor()
        election = 0 if successor is None else self._two_writes_of(successor)
        return self.ticks_behind >= self._writes.timeout + patience + election

    def _two_writes_of(self, raft_id: int) -> int:
        """Return the ticks that a follower is expected to need for two writes."""
        return min(2 * self.progress[raft_id].pace.latest, MAX_TICKS)

    def _heard_within(self, ticks: int) -> set[int]:
        heard = {self._config.raft_id}
        for raft_id, progress in self.progress.items():
            if progress.last_heard is not None and progress.last_heard >= self._ticks - ticks:
                heard.add(raft_id)
        return heard

    def active_members(self) -> set[int]:
        """Return the IDs of the leader and the members that a quorum can rely on.

        They have replied within an election timeout, however late the leader runs, and their disks
        keep up.
        """
        timeout = self._config.election_ticks
        stalled = {
            raft_id
            for raft_id, progress in self.progress.items()
            if progress.silent_ticks > timeout or progress.ticks_behind >= self._writes.timeout
        }
        return self._heard_within(timeout) - stalled

    def is_awaiting(self, index: int) -> bool:
        """Return whether an active voter has yet to store the entry at ``index``."""
        voters = self.active_members() & self._log.membership.voters & self.progress.keys()
        return any(self.progress[raft_id].match < index for raft_id in voters)

    def _broadcast_heartbeat(self) -> None:
        for raft_id, progress in self.progress.items():
            # Cap the commit index at ``match``, because the follower's log may differ after it.
            commit = min(progress.match, self._log.commit)
            self._send(raft_id, Heartbeat(commit=commit, round=self._read_round))

    # Replication ------------------------------------------------------------------------------

    def send_pending(self) -> None:
        """Send pending entries and snapshot chunks to the followers, within flow-control limits."""
        self._maybe_finish_transfer()
        self._start_read_round()
        for raft_id, progress in self.progress.items():
            while self._maybe_send_append(raft_id, progress):
                pass
            while progress.snapshot and (chunk := progress.snapshot.next_chunk()):
                self._send(raft_id, chunk)

    def _maybe_send_append(
        self, to: int, progress: FollowerProgress, *, allow_empty: bool = False
    ) -> bool:
        """Send an append if needed and possible. Return whether another one may follow."""
        log = self._log
        probing = progress.state is ProgressState.PROBE
        outdated = progress.next <= log.last_index or progress.commit_sent < log.commit
        if progress.blocked or not (outdated or probing or allow_empty):
            return False
        prev_term = log.term_of(progress.next - 1)
        if prev_term is None:
            progress.become_snapshot(log.snapshot)
            self._report(SnapshotSent(to=to, index=log.snapshot.index))
            return False
        entries = log.slice(
            progress.next, max_bytes=MAX_APPEND_BYTES, max_entries=MAX_APPEND_ENTRIES
        )
        self._send(
            to,
            Append(
                prev_index=progress.next - 1,
                prev_term=prev_term,
                entries=entries,
                commit=log.commit,
            ),
        )
        progress.note_sent(entries, log.commit)
        return not probing

    def note_saved(self, ticks: int) -> None:
        """Handle the end of a write to the leader's disk, whose entries took ``ticks``."""
        self.ticks_behind = 0
        self.maybe_commit()
        for progress in self.progress.values():
            progress.pace.compare(ticks)

    def maybe_commit(self) -> None:
        """Commit the entries that a majority has on disk.

        Only entries of the current term are counted. An older entry may be replaced even if a
        majority has it (paper, figure 8), until a later entry of this term is committed.
        """
        log = self._log
        matches = {raft_id: progress.match for raft_id, progress in self.progress.items()}
        index = log.membership.quorum_value({**matches, self._config.raft_id: log.saved})
        if index > log.commit and log.term_of(index) == self._term:
            self.uncommitted_bytes -= log.size_between(log.commit, index)
            log.commit_to(index)

    def note_unreachable(self, raft_id: int) -> None:
        """Stop pipelining entries to a member after a failed delivery, until it replies."""
        progress = self.progress.get(raft_id)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe()
            progress.paused = True

    # Messages from followers ------------------------------------------------------------------

    def handle(
        self, sender: int, body: AppendReply | HeartbeatReply | SnapshotReply | ReadRequest
    ) -> RaftRejectReason | None:
        """Handle a follower's message of this term, or return why it is rejected."""
        progress = self.progress.get(sender)
        if progress is None:
            return RaftRejectReason.NON_MEMBER
        progress.last_heard = self._ticks
        progress.silent_ticks = 0
        match body:
            case AppendReply():
                return self._handle_append_reply(progress, body)
            case HeartbeatReply():
                return self._handle_heartbeat_reply(sender, progress, body.round)
            case SnapshotReply():
                return self._handle_snapshot_reply(progress, body)
            case ReadRequest():
                if len(self._new_reads) + len(self._confirming_reads) >= MAX_PENDING_READS:
                    return RaftRejectReason.OVERLOADED
                self.request_read((sender, body.context))
                return None

    def _handle_append_reply(
        self, progress: FollowerProgress, reply: AppendReply
    ) -> RaftRejectReason | None:
        if reply.index > self._log.last_index:
            return RaftRejectReason.IMPOSSIBLE_INDEX
        if reply.rejected:
            hint, _ = self._log.last_match(reply.hint_index, reply.hint_term)
            decreased = progress.maybe_decrease(reply.index, hint)
            return None if decreased else RaftRejectReason.STALE_REPLY
        updated = progress.maybe_update(reply.index)
        snapshot = progress.snapshot
        installed = snapshot is not None and reply.index >= snapshot.snapshot.index
        probe_matched = progress.state is ProgressState.PROBE and reply.index == progress.match
        if installed or probe_matched:
            progress.become_replicate()
        if updated:
            self.maybe_commit()
        return None

    def _handle_heartbeat_reply(
        self, sender: int, progress: FollowerProgress, round_: int
    ) -> RaftRejectReason | None:
        progress.paused = False
        if progress.state is ProgressState.REPLICATE and progress.match < self._log.last_index:
            # All appends in flight may be lost. If so, the follower rejects this one.
            if progress.blocked:
                progress.free_first_inflight()
            self._maybe_send_append(sender, progress, allow_empty=True)
        if round_ > self._read_round:
            return RaftRejectReason.IMPOSSIBLE_INDEX
        if round_ > progress.read_round:
            progress.read_round = round_
            self._answer_confirmed_reads()
        return None

    @staticmethod
    def _handle_snapshot_reply(
        progress: FollowerProgress, reply: SnapshotReply
    ) -> RaftRejectReason | None:
        sender = progress.snapshot
        if sender is None or sender.snapshot.index != reply.index:
            return RaftRejectReason.STALE_REPLY
        if reply.offset > len(sender.snapshot.data):
            return RaftRejectReason.IMPOSSIBLE_INDEX
        sender.confirm(reply.offset)
        progress.ticks_behind = 0
        return None

    # Linearisable reads without log entries (ReadIndex, dissertation 6.4) -----------------------
    #
    # The read index is the commit index at the time of the request. Before it is used, a majority
    # must confirm in a new heartbeat round that this member is still the leader. Rounds have
    # numbers, and confirming one also confirms all earlier ones, so a lost heartbeat does no harm.

    def request_read(self, read: ReadId) -> None:
        """Queue a read, which gets a ReadReply once a majority has confirmed its read index."""
        self._new_reads[read] = None

    def _start_read_round(self) -> None:
        # Before its term has started, a leader does not know the latest commit index.
        if not self._new_reads or not self._term_started:
            return
        self._read_round += 1
        self._confirming_reads.extend(
            (self._read_round, self._log.commit, read) for read in self._new_reads
        )
        self._new_reads.clear()
        self._broadcast_heartbeat()
        self._answer_confirmed_reads()

    def _answer_confirmed_reads(self) -> None:
        rounds = {raft_id: progress.read_round for raft_id, progress in self.progress.items()}
        confirmed = self._log.membership.quorum_value(
            {**rounds, self._config.raft_id: self._read_round}
        )
        while self._confirming_reads and self._confirming_reads[0][0] <= confirmed:
            _, index, (member, context) = self._confirming_reads.popleft()
            self._send(member, ReadReply(context=context, index=index))

    # Leadership transfer (dissertation 3.10) ----------------------------------------------------

    def start_transfer(self, to: int | None) -> int:
        """Start a leadership transfer, and return the Raft ID of its target.

        See :meth:`manager.raft.core.RaftCore.transfer_leadership`.
        """
        own_id = self._config.raft_id
        membership = self._log.membership
        if self.transfer is not None:
            raise ConfChangeRejectedError(ConfChangeRejection.TRANSFERRING, self.transfer.to)
        target = self._best_successor() if to is None else to
        if target is None or target == own_id:
            raise ConfChangeRejectedError(ConfChangeRejection.NO_TARGET, own_id)
        if target not in membership.members:
            raise ConfChangeRejectedError(ConfChangeRejection.UNKNOWN, target)
        if target not in membership.voters:
            raise ConfChangeRejectedError(ConfChangeRejection.NOT_VOTER, target)
        ticks = self._config.election_ticks + self._two_writes_of(target)
        self.transfer = Transfer(to=target, deadline=self._ticks + ticks)
        self._report(TransferStarted(to=target))
        return target

    def _maybe_finish_transfer(self) -> None:
        """Send TimeoutNow to the target of a leadership transfer once it has the complete log."""
        transfer = self.transfer
        if transfer is None or transfer.told:
            return
        if self.progress[transfer.to].match == self._log.last_index:
            transfer.told = True
            self._send(transfer.to, TimeoutNow())

    def yield_to_faster_voter(self) -> bool:
        """Start a transfer to a voter that keeps outpacing this leader's disk, if there is one.

        If a voter has only begun to do so, an empty entry repeats the comparison.

        Returns:
            Whether a transfer has started.
        """
        wins = {raft_id: each.pace.wins for raft_id, each in self.progress.items()}
        if self.transfer is not None or not any(wins.values()):
            return False
        fastest = max(self._successors(), key=wins.__getitem__, default=None)
        if fastest is None:
            return False
        if wins[fastest] >= WINS:
            self._report(DiskSlow(term=self._term))
            self.start_transfer(fastest)
        elif wins[fastest] and self._log.saved == self._log.last_index:
            self.append(EntryKind.NOOP, b"")
        return self.transfer is not None

    def _successors(self) -> list[int]:
        """Return the active voters other than this member, by ascending ID."""
        other_voters = self._log.membership.voters - {self._config.raft_id}
        return sorted(self.active_members() & other_voters)

    def _best_successor(self) -> int | None:
        """Return the successor with the most complete log. The fastest one wins a tie."""

        def merit(raft_id: int) -> tuple[int, int]:
            progress = self.progress[raft_id]
            return progress.match, -progress.pace.latest

        return max(self._successors(), key=merit, default=None)

    def resign(self) -> None:
        """Flush pending entries and make the most up-to-date voter campaign immediately."""
        self.transfer = None
        self.send_pending()
        successor = self._best_successor()
        if successor is not None:
            self._send(successor, TimeoutNow())
