"""Creates, opens and removes this manager's Raft state on disk.

A manager that was restored from an old copy of its disk is recognised when other managers
contradict it. Its state is then marked as unusable, because after a restart it could catch up
unnoticed.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Final

from manager.raft import (
    RaftMembership,
    RaftSnapshot,
    RaftStorage,
    StateLostError,
)
from manager.replication import LogIdentity, SavedState
from swarm.identity.ids import new_id
from swarm.util.files import replace_file

UNUSABLE: Final = "refused"
"""Name of the file that marks the Raft state as unusable. The file contains the reason."""

MAX_REASON: Final = 2048


def open_raft_state(directory: Path, unlock_key: bytes | None) -> RaftStorage:
    """Open the stored Raft state, or raise StateLostError if it is marked as unusable."""
    mark = directory / UNUSABLE
    if mark.exists():
        raise StateLostError(mark.read_text(encoding="utf-8")[:MAX_REASON])
    return RaftStorage.open(directory, unlock_key=unlock_key)


def create_raft_state(directory: Path) -> RaftStorage:
    """Create the Raft state for the first manager of a new swarm."""
    return RaftStorage.create(directory, new_identity())


def restore_raft_state(
    directory: Path,
    identity: LogIdentity,
    state: SavedState,
    membership: RaftMembership,
    unlock_key: bytes | None = None,
) -> RaftStorage:
    """Create a Raft state that starts from a snapshot of an existing cluster.

    If there are several managers, each must do this with the same arguments.
    """
    remove_raft_state(directory)
    snapshot = RaftSnapshot(index=state.index, term=1, membership=membership, data=state.snapshot)
    return RaftStorage.create(directory, identity, snapshot=snapshot, unlock_key=unlock_key)


def remove_raft_state(directory: Path) -> None:
    """Delete the files of a Raft state that is no longer in use."""
    RaftStorage.remove(directory)


def new_identity(cluster_id: str = "", node_id: str = "") -> LogIdentity:
    """Return a log identity with a random Raft ID. Missing cluster and node IDs are generated."""
    raft_id = secrets.randbelow(2**63 - 1) + 1
    return LogIdentity(
        cluster_id=cluster_id or new_id(), raft_id=raft_id, node_id=node_id or new_id()
    )


def mark_unusable(directory: Path, reason: str) -> None:
    """Durably mark the Raft state in ``directory`` as unusable."""
    replace_file(directory / UNUSABLE, reason[:MAX_REASON].encode(), durable=True)
