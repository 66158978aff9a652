"""Recovers from a lost quorum, by rewriting one member's stored state as a group of its own."""

from __future__ import annotations

from manager.raft.log import RaftLog
from manager.raft.messages import EntryKind, RaftSnapshot
from manager.raft.ready import HardState, StoredState, WriteBatch
from manager.raft.storage import RaftStorage
from manager.replication import LogMember, NewHistory, StateMachine
from swarm.errors import InvariantError, SwarmError


def force_new_group(
    storage: RaftStorage, member: LogMember, machine: StateMachine, new_history: NewHistory
) -> None:
    """Replace the log with a snapshot whose only member is ``member``, in one transaction.

    All stored entries count as committed. The other members may have committed further ones, so
    ``new_history`` chooses the snapshot's index. ``machine`` is an empty state machine, which is
    used only here. This blocks, and the member must not be running.
    """
    stored = storage.load()
    log = RaftLog(stored)
    if not log.membership.members:
        return
    _replay(stored, machine)
    index, data = new_history(log.last_index, machine.capture()())
    term = stored.state.term + 1
    membership = log.membership.reduced_to(member)
    storage.save(
        WriteBatch(
            state=HardState(term=term, commit=index),
            snapshot=RaftSnapshot(index=index, term=term, membership=membership, data=data),
            first_index=index + 1,
            prev_term=term,
            keep_to=index,
        )
    )


def _replay(stored: StoredState, machine: StateMachine) -> None:
    if stored.snapshot.index:
        machine.restore(stored.snapshot.index, stored.snapshot.data)
    for entry in stored.entries:
        if entry.kind is EntryKind.COMMAND and entry.index > stored.snapshot.index:
            try:
                machine.apply(entry.index, entry.data)
            except InvariantError:
                raise
            except SwarmError:
                continue  # A running member rejects this entry too.
