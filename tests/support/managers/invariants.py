"""What must be true after every step, whatever happens to network and disks.

The names are from the Raft paper, figure 3: election safety, leader append-only, log matching,
leader completeness, state machine safety.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from manager.raft.core import RaftCore
from manager.raft.events import LogTruncated, RaftRole, RoleChanged
from manager.raft.messages import AppendReply, RaftMessage, Vote, VoteReply
from manager.raft.ready import Ready, WriteBatch
from support.managers.disk import SimulatedDisk


@dataclass(slots=True, kw_only=True)
class SimulatedProcess:
    """A manager: a disk, and a process that is started and stopped.

    Attributes:
        core: its Raft core while the process runs.
        up: the process was started and has not ended.
        gone: it has ended and does not return: removed from the group, or an old copy.
        life: incremented with each start and end.
        lost: the disk that it had before it was restored from an old copy.
        disk_ms: shortest and longest duration of a sync.
        syncing: the batch that is being synced.
        seen_commit: its commit index at the last check.
        led: (term, last index) at the last check while it was the leader.
    """

    id: int
    bootstrap: bool = False
    disk: SimulatedDisk = field(default_factory=SimulatedDisk)
    lost: SimulatedDisk | None = None
    core: RaftCore | None = None
    up: bool = False
    gone: bool = False
    life: int = 0
    paused: bool = False
    disk_ms: tuple[int, int] = (1, 10)
    syncing: WriteBatch | None = None
    seen_commit: int = 0
    led: tuple[int, int] = (0, 0)


class InvariantChecker:
    """Sees the memory and the disk of every process.

    Attributes:
        committed: (term, data) of every entry that any member considered committed.
        counts: what happened, by kind.
    """

    def __init__(self, processes: Mapping[int, SimulatedProcess]) -> None:
        self._processes = processes
        self._leaders: dict[int, int] = {}
        self.committed: dict[int, tuple[int, bytes]] = {}
        self._highest = 0
        self._committed_in: dict[int, int] = {}
        self._logged: dict[tuple[int, int], tuple[int, bytes]] = {}
        self.counts: Counter[str] = Counter()

    def observe(self, process: SimulatedProcess, core: RaftCore, ready: Ready) -> None:
        """Check a core and its pending work before that is carried out."""
        # First of all, note what is committed; the other checks need it.
        before = process.seen_commit
        self._check_commit(process, core)
        for event in ready.events:
            self.counts[type(event).__name__] += 1
            if isinstance(event, RoleChanged) and event.role is RaftRole.LEADER:
                self._check_leader(process, core, event.term)
            elif isinstance(event, LogTruncated):
                assert event.index > before, (
                    f"{process.id} cuts {event.index}, {before} is committed"
                )
        if ready.batch is not None:
            self._check_log(core, ready.batch)
        for message in ready.messages:
            self._check_message(process, message)

    def check(self, process: SimulatedProcess) -> None:
        """Check a core after a step."""
        core = process.core
        assert core is not None
        log = core.log
        assert log.applied <= log.commit <= log.last_index, process.id
        assert log.saved <= log.saving <= log.last_index, process.id
        assert (core.role is RaftRole.LEADER) == (core.leader is not None), process.id
        if core.role is RaftRole.LEADER:
            term, last_index = process.led
            assert term != core.term or last_index <= log.last_index, (
                f"leader {process.id} of term {term} cut its log from {last_index}"
            )
            process.led = core.term, log.last_index
            self._check_membership_changes(process, core)

    @staticmethod
    def _check_membership_changes(process: SimulatedProcess, core: RaftCore) -> None:
        """Check that a change waits for the previous one, and for the leader's term to start.

        Otherwise majorities might not overlap (Ongaro's correction of 2015).
        """
        log = core.log
        open_ = [index for index, _ in log._memberships if index > log.commit]
        assert len(open_) <= 1, f"leader {process.id} has two changes under way: {open_}"
        assert (
            not open_ or log.term_of(open_[0]) != core.term or log.term_of(log.commit) == core.term
        ), f"leader {process.id} changes the group before its term began"

    def _check_leader(self, process: SimulatedProcess, core: RaftCore, term: int) -> None:
        known = self._leaders.setdefault(term, process.id)
        assert known == process.id, f"two leaders in term {term}: {known} and {process.id}"
        # Leader completeness: its log contains what earlier terms committed. A suspended candidate
        # may win an old term although a later one has started; this does no harm.
        highest = max((i for t, i in self._committed_in.items() if t < term), default=0)
        if highest >= core.log.first_index:
            assert core.log.term_of(highest) == self.committed[highest][0], (
                f"leader {process.id} of term {term} lacks committed entry {highest}"
            )

    def _check_log(self, core: RaftCore, batch: WriteBatch) -> None:
        """Log matching: entries with equal index and term are equal and follow equal entries.

        By induction, two logs that share an entry share everything before it.
        """
        if batch.snapshot is not None:
            at = batch.snapshot.index
            assert core.log.membership_at(at) == batch.snapshot.membership, f"another group at {at}"
        for entry in batch.entries:
            before = core.log.term_of(entry.index - 1)
            assert before is not None
            known = self._logged.setdefault((entry.index, entry.term), (before, entry.data))
            assert known == (before, entry.data), f"two entries {entry.index}/{entry.term}"

    def _check_commit(self, process: SimulatedProcess, core: RaftCore) -> None:
        commit = core.log.commit
        if commit <= process.seen_commit:
            assert commit >= process.seen_commit, f"{process.id}: the commit index fell"
            return
        start = max(process.seen_commit + 1, core.log.first_index)
        for entry in core.log.slice(start, max_bytes=1 << 40, max_entries=commit - start + 1):
            known = self.committed.setdefault(entry.index, (entry.term, entry.data))
            assert known == (entry.term, entry.data), (
                f"{process.id} commits {entry}, but {known} was committed there"
            )
        process.seen_commit = commit
        if commit > self._highest:
            self._highest = commit
            # An older entry on a majority may still be replaced (paper, figure 8).
            assert core.role is not RaftRole.LEADER or core.log.term_of(commit) == core.term, (
                f"leader {process.id} commits {commit} by counting an older term's entry"
            )
            self._committed_in[core.term] = commit
            self._check_majority(core, commit)

    def _check_majority(self, core: RaftCore, index: int) -> None:
        """Check that a newly committed entry is on a majority of disks."""
        members = core.log.membership.members.values()
        voters = [member.raft_id for member in members if not member.learner]
        term = core.log.term_of(index)
        # If a member was restored from an old copy, a confirmation from before may still arrive.
        having = sum(
            self._processes[voter].disk.holds(index, term)
            or ((lost := self._processes[voter].lost) is not None and lost.holds(index, term))
            for voter in voters
        )
        assert having > len(voters) // 2, f"{index} committed on {having} of {len(voters)} disks"

    @staticmethod
    def _check_message(process: SimulatedProcess, message: RaftMessage) -> None:
        """Check that a message claims only what is on disk."""
        body, disk = message.body, process.disk
        if isinstance(body, Vote) or (isinstance(body, VoteReply) and body.granted):
            choice = process.id if isinstance(body, Vote) else message.to
            assert disk.votes.get(message.term) == choice, f"{message} before it is durable"
        elif isinstance(body, AppendReply) and not body.rejected and body.index:
            assert body.index <= disk.last_index, f"{message}, but disk ends {disk.last_index}"
            assert disk.stored.state.term >= message.term, f"{message} before it is durable"
