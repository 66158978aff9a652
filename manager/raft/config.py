"""The configuration of a Raft member, and the limits of the protocol."""

from __future__ import annotations

from dataclasses import dataclass

from swarm import timing

MAX_ENTRY_BYTES = 2 * 1024 * 1024
"""Maximum payload of a log entry, in bytes. SwarmKit limits a transaction to 1.5 MiB."""

MAX_APPEND_BYTES = 1024 * 1024
"""Maximum total size of the entries in an Append message. A single entry may be larger."""

MAX_APPEND_ENTRIES = 4096
"""Maximum number of entries in an Append message."""

MAX_INFLIGHT_APPENDS = 64
"""Maximum number of unacknowledged Append messages per follower."""

MAX_INFLIGHT_BYTES = 8 * 1024 * 1024
"""Maximum size of the unacknowledged entries per follower, in bytes."""

MAX_UNCOMMITTED_BYTES = 64 * 1024 * 1024
"""Size of uncommitted entries above which a leader rejects proposals."""

MAX_TRAILING_BYTES = 32 * 1024 * 1024
"""Maximum size of the entries kept for slow followers after a snapshot, in bytes.

All entries are held in memory, and a worker can cause large ones.
"""

MAX_PENDING_READS = 16384
"""Maximum number of pending linearizable reads per member. Further reads are rejected."""

SNAPSHOT_CHUNK_BYTES = 512 * 1024
"""Size of the chunks in which a snapshot is sent, in bytes."""

SNAPSHOT_WINDOW_BYTES = 4 * SNAPSHOT_CHUNK_BYTES
"""Maximum amount of unacknowledged snapshot data per follower, in bytes."""

MAX_SNAPSHOT_BYTES = 512 * 1024 * 1024
"""Maximum size of a snapshot that a follower accepts, in bytes. It is assembled in memory."""

MAX_VOTERS = 7
"""Maximum number of voting managers, as Docker recommends. More would slow down every write."""

MAX_MEMBERS = 16
"""Maximum number of members in a Raft group, counting voters and learners."""

MAX_REMOVED = 65536
"""Maximum number of removed Raft IDs. They are kept forever, and take 8 bytes each."""

MAX_TEXT_BYTES = 512
"""Maximum length of a node ID, address or cluster ID, in bytes."""

CAUGHT_UP_ENTRIES = 256
"""Maximum number of entries by which a learner may lag and still be promoted."""

MAX_INDEX = 2**62
"""Highest valid index and term. Larger values would not fit into SQLite's integers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftNodeConfig:
    """The configuration of one member of a Raft group."""

    cluster_id: str
    """The ID of this member's cluster. Messages from other clusters are rejected."""
    raft_id: int
    """This member's random ID, from 1 to 2**63-1. It is never reused after a removal."""
    node_id: str
    """The node's ID in the cluster, which is also in its certificate."""
    addr: str
    """The ``host:port`` address that this member advertises to the other managers."""
    bootstrap: bool = False
    """Whether to create a single-member group if there is no state on disk.

    Only the first manager does this. The others wait until a leader adds them.
    """
    tick_seconds: float = timing.RAFT_TICK
    """Duration of one tick of Raft's logical clock, in seconds."""
    heartbeat_ticks: int = 1
    """The interval between the leader's heartbeats, in ticks.

    A shorter interval recovers from lost messages sooner. To speed up elections, lower
    ``election_ticks`` instead.
    """
    election_ticks: int = round(timing.ELECTION_TIMEOUT / timing.RAFT_TICK)
    """The election timeout, in ticks.

    A follower without a leader campaigns after a random one to two timeouts. A leader without a
    majority steps down after one. The timeout must be much longer than a heartbeat interval and a
    disk sync.
    """
    snapshot_entries: int = 10_000
    """Number of applied entries that triggers a snapshot. The default is SwarmKit's."""
    snapshot_bytes: int = 1024 * 1024
    """Total size of applied entries that triggers a snapshot, in bytes.

    If the last snapshot was larger, its size is the threshold instead. Replaying one MiB takes
    about half a second.
    """
    trailing_entries: int = 500
    """Number of entries kept for slow followers after a snapshot. The default is SwarmKit's."""

    def __post_init__(self) -> None:
        if not 0 < self.raft_id < 2**63:
            raise ValueError(f"raft_id {self.raft_id} is not in 1..2**63-1")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ValueError("heartbeat_ticks must be positive and below election_ticks")
