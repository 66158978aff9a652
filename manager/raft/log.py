"""The in-memory Raft log, which tracks the entries that are saved, committed and applied.

The core never reads the disk, because all stored entries are also in memory. These invariants
always hold::

    first_index - 1 <= snapshot.index         some older entries are kept for slow followers
    applied <= commit <= last_index
    saved <= saving <= last_index             on disk, in a write batch, in memory
"""

from __future__ import annotations

from manager.raft.config import MAX_TRAILING_BYTES
from manager.raft.membership import RaftMembership
from manager.raft.messages import EntryKind, RaftEntry, RaftSnapshot
from manager.raft.ready import StoredState
from swarm.errors import InvariantError


class RaftLog:
    """The in-memory Raft log of one member, independent of its role."""

    def __init__(self, stored: StoredState) -> None:
        self.snapshot = stored.snapshot
        self.first_index = stored.first_index
        self.prev_term = stored.prev_term
        self._entries: list[RaftEntry] = list(stored.entries)
        self._load_memberships()
        self.saved = self.saving = self.last_index
        self.applied = stored.snapshot.index
        self.commit = max(stored.snapshot.index, min(stored.state.commit, self.last_index))

    def _load_memberships(self) -> None:
        # (index, membership), ascending. The first one belongs to the snapshot.
        self._memberships = [(self.snapshot.index, self.snapshot.membership)]
        for entry in self._entries:
            if entry.kind is EntryKind.MEMBERSHIP and entry.index > self.snapshot.index:
                membership = RaftMembership.decode_untrusted(entry.data)
                self._memberships.append((entry.index, membership))

    @property
    def last_index(self) -> int:
        """Index of the last entry, or of the snapshot if there is none."""
        return self.first_index + len(self._entries) - 1

    @property
    def last_term(self) -> int:
        """Term of the last entry."""
        return self._entries[-1].term if self._entries else self.prev_term

    @property
    def membership(self) -> RaftMembership:
        """The membership in force: the latest one in the log, committed or not."""
        _, membership = self._memberships[-1]
        return membership

    @property
    def membership_index(self) -> int:
        """Index of the entry that contains the membership in force."""
        index, _ = self._memberships[-1]
        return index

    @property
    def committed_membership(self) -> RaftMembership:
        """The latest committed membership."""
        return self.membership_at(self.commit)

    def membership_at(self, index: int) -> RaftMembership:
        """Return the membership in effect at ``index``, which must not precede the snapshot."""
        for entry_index, membership in reversed(self._memberships):
            if entry_index <= index:
                return membership
        return self.snapshot.membership

    def term_of(self, index: int) -> int | None:
        """Return the term of the entry at ``index``, or None if the log does not contain it."""
        position = index - self.first_index
        if 0 <= position < len(self._entries):
            return self._entries[position].term
        return self.prev_term if position == -1 else None

    def slice(self, start: int, *, max_bytes: int, max_entries: int) -> tuple[RaftEntry, ...]:
        """Return entries starting at ``start``. Only the first may exceed ``max_bytes``."""
        position = start - self.first_index
        stop = position
        size = 0
        limit = min(len(self._entries), position + max_entries)
        while stop < limit and (stop == position or size + self._entries[stop].size <= max_bytes):
            size += self._entries[stop].size
            stop += 1
        return tuple(self._entries[position:stop])

    def unsaved(self) -> tuple[RaftEntry, ...]:
        """Return the entries that have not yet been included in a write batch."""
        return tuple(self._entries[self.saving + 1 - self.first_index :])

    def size_between(self, after: int, upto: int) -> int:
        """Return the size of the entries from ``after + 1`` to ``upto``."""
        entries = self._entries[after + 1 - self.first_index : upto + 1 - self.first_index]
        return sum(entry.size for entry in entries)

    def append(self, entry: RaftEntry) -> None:
        """Append an entry to the log. Its index must directly follow the last one."""
        if entry.index != self.last_index + 1 or entry.term < self.last_term:
            raise InvariantError(f"Entry {entry.index} cannot follow {self.last_index}.")
        self._entries.append(entry)
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = RaftMembership.decode_untrusted(entry.data)
            self._memberships.append((entry.index, membership))

    def merge(self, entries: tuple[RaftEntry, ...]) -> int | None:
        """Append a leader's entries, replacing any that conflict with them.

        Return the index of the first replaced entry, or None if there was no conflict.

        Entries that the log already has stay untouched, because the message may be an old one. The
        first of ``entries`` follows an entry of this log.
        """
        for entry in entries:
            if self.term_of(entry.index) != entry.term:
                start = entry.index
                break
        else:
            return None
        if start <= self.commit:
            raise InvariantError(f"Entry {start} would replace a committed one ({self.commit}).")
        conflict = start if start <= self.last_index else None
        if conflict is not None:
            del self._entries[start - self.first_index :]
            while self.membership_index >= start:
                self._memberships.pop()
            self.saved = min(self.saved, start - 1)
            self.saving = min(self.saving, start - 1)
        for entry in entries[start - entries[0].index :]:
            self.append(entry)
        return conflict

    def last_match(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry whose index and term are at most those given.

        Another log that has ``term`` at ``index`` can match this one at most up to there. This
        skips a whole term per round trip. Source: Raft paper, end of section 5.3.
        """
        index = min(index, self.last_index)
        entry_term = self.term_of(index)
        while entry_term is not None and entry_term > term:
            index -= 1
            entry_term = self.term_of(index)
        return index, entry_term or 0

    def commit_to(self, index: int) -> None:
        """Advance the commit index; a lower index changes nothing."""
        if index > self.last_index:
            raise InvariantError(f"Commit {index} is beyond the last entry {self.last_index}.")
        self.commit = max(self.commit, index)

    def take_committed(self, *, max_bytes: int, max_entries: int) -> tuple[RaftEntry, ...]:
        """Return the next entries to apply, within the limits. They are committed and on disk."""
        waiting = min(self.commit, self.saved) - self.applied
        if waiting <= 0:
            return ()
        entries = self.slice(
            self.applied + 1, max_bytes=max_bytes, max_entries=min(waiting, max_entries)
        )
        self.applied += len(entries)
        return entries

    def compact(self, index: int, data: bytes, *, trailing: int) -> RaftSnapshot:
        """Replace old entries with a snapshot taken at the already applied ``index``.

        Args:
            index: the last entry in the snapshot.
            data: the state machine's state.
            trailing: entries before ``index`` that are kept for slow followers.
        """
        term = self.term_of(index)
        if term is None or not self.snapshot.index < index <= self.applied:
            raise InvariantError(f"Cannot take a snapshot at {index}; {self.applied} is applied.")
        self.snapshot = RaftSnapshot(
            index=index, term=term, membership=self.membership_at(index), data=data
        )
        first = index + 1
        size = 0
        while first > max(self.first_index, index - trailing + 1):
            size += self._entries[first - 1 - self.first_index].size
            if size > MAX_TRAILING_BYTES:
                break
            first -= 1
        self.prev_term = self.term_of(first - 1) or 0
        del self._entries[: first - self.first_index]
        self.first_index = first
        self._load_memberships()
        return self.snapshot

    def restore(self, snapshot: RaftSnapshot) -> None:
        """Replace the whole log with a leader's snapshot."""
        self.snapshot = snapshot
        self.first_index = snapshot.index + 1
        self.prev_term = snapshot.term
        self._entries.clear()
        self._load_memberships()
        self.commit = self.saved = self.saving = snapshot.index
