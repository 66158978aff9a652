"""The time budget: the deadlines of Raft, sessions, presence and gossip that depend on each other.

Each component adapts its timeouts to what it measures, but only within these bounds.
``tests/unit/test_timing.py`` checks the inequalities between them. Values are in seconds,
unless they count heartbeat periods.
"""

from __future__ import annotations

from typing import Final

# Raft ---------------------------------------------------------------------------------------------

RAFT_TICK: Final = 0.1
"""Interval of Raft's logical clock, and of the leader's heartbeats."""

ELECTION_TIMEOUT: Final = 1.0
"""A follower campaigns after one to two times this much silence from the leader."""

MAX_ELECTION_TIMEOUT: Final = 10.0
"""The election timeout of a manager that is short of CPU time grows to this, which is Docker's."""

WRITE_TIMEOUT: Final = 2.0
"""A manager's disk is stalled when a write of the Raft log has taken this long."""

MAX_WRITE_TIMEOUT: Final = 8.0
"""The write timeout of a manager whose recent writes were slow grows to this."""

# Progress -----------------------------------------------------------------------------------------

MAIN_LOOP_TIMEOUT: Final = 5.0
"""Raft pauses when the manager's event loop has not run for one to two times this long."""

PROGRESS_TIMEOUT: Final = 10.0
"""The scheduler, the allocator or the dispatcher is stalled after this long without progress."""

HANDOVER_INTERVAL: Final = 30.0
"""Minimum time between a manager's attempts to hand over because of a stalled part."""

DATAPLANE_TIMEOUT: Final = 15.0
"""A node's data plane is stalled after this long without progress."""

STOP_TIMEOUT: Final = 25.0
"""Time that the daemon's components have to stop. It then exits without waiting for them."""

MAX_SCHEDULER_PAUSE: Final = 0.5
"""Longest pause between two scheduling passes, however long the first one took."""

# A node's side of its session ---------------------------------------------------------------------

HEARTBEAT_PERIOD: Final = 5.0
"""The default heartbeat period."""

ASK_OTHERS_PERIODS: Final = 1.0
"""Maximum periods that a heartbeat is overdue before it is also sent through another manager."""

ASK_NEXT_PERIODS: Final = 0.3
"""Periods after which an overdue heartbeat is sent through each further manager."""

PROBE_PERIODS: Final = 0.2
"""Periods after which a node whose registration is unanswered resumes its heartbeats."""

ANSWER_TIMEOUT: Final = 5.0
"""Minimum time that a node waits for the answer to a registration, as on Docker."""

MAX_ANSWER_TIMEOUT: Final = 40.0
"""Longest time that a node waits for a manager, provided that no other one answers sooner."""

MAX_RECONNECT_PAUSE: Final = 8.0
"""Longest pause between two registrations. It shrinks with a shorter heartbeat period."""

# The managers' side of a session ------------------------------------------------------------------

LEADER_WAIT: Final = 8.0
"""Longest time that a manager keeps a call waiting for a leader."""

STREAM_LEADER_WAIT: Final = 3.0
"""Longest time that a stream waits for a leader, before its client tries another manager."""

MANAGER_ACK_TIMEOUT: Final = 20.0
"""A gRPC connection between two managers ends when its data is unacknowledged for this long.

TCP backs off exponentially, so after an outage it could otherwise stay silent for as long again.
"""

ADMISSION_WAIT: Final = 2.0
"""Longest time that a registration queues at the leader."""

MISSED_HEARTBEATS: Final = 3
"""Periods without a heartbeat after which a node is down."""

RECONNECT_PERIODS: Final = 6
"""Periods that a node has to reconnect after the leader has changed or was suspended."""

MAX_POSTPONEMENT: Final = 300.0
"""Longest time by which a busy leader extends a node's deadline.

Without this limit, a connection flood could hide a node's failure indefinitely.
"""

# The lease of a stopped daemon --------------------------------------------------------------------

ANNOUNCE_TIMEOUT: Final = 3.0
"""How long a stopping daemon waits for systemd, and then for its lease."""

STOP_LEASE: Final = 45.0
"""The default and shortest lease."""

MAX_STOP_LEASE: Final = 300.0
"""The longest lease that a daemon can ask for."""

KEEPER_INTERVAL: Final = 1.0
"""Time between two of the leader's orders to the keeper of an absent node."""

KEEPER_TIMEOUT: Final = 3.0
"""How long the leader waits for a keeper's answer to an order."""

EXIT_CONFIRMATION: Final = 2.0
"""How long a task's process must be missing before a keeper reports its exit.

This covers the gap in a quick ``docker restart``.
"""

UNLIST_DELAY: Final = 2.0
"""Time in which other nodes stop using a task that the leader no longer lists as live."""

MIN_HOST_SILENCE: Final = 10.0
"""Minimum silence of a keeper after which its host counts as dead, whatever the period."""

LEAVE_CALL_TIMEOUT: Final = 86400.0
"""Seconds that a client waits for a node to leave, which includes its tasks' stop grace periods."""

KILL_TIMEOUT: Final = 10.0
"""How long a task has to exit after SIGKILL, before it is replaced anyway. Its disk may hang."""

AFFINITY_HOLD: Final = 38.0
"""Time for which clients with affinity stay with the tasks of a peer that gossip has lost."""

# Gossip, and what a node concludes about its peers ------------------------------------------------

MAX_GOSSIP_SLOWDOWN: Final = 32.0
"""Largest factor by which a node that is short of CPU time stretches its gossip timers."""

GOSSIP_RECOVERY: Final = 20.0
"""Time in which the slowdown of gossip decays by 63 % once the node keeps up again."""

RETURN_HOLD: Final = 5.0
"""Time for which the backends of a peer that has returned to gossip remain a fallback.

It covers the peer's withdrawal of tasks that have ended, or were replaced, in its absence. It also
limits how long that peer puts off taking over its tasks.
"""

CUT_OFF_AFTER: Final = 5.0
"""Time without an answer to a liveness probe after which a peer that gossip has lost is cut off."""

DOWN_AFTER: Final = 60.0
"""Time without an answer to a liveness probe after which a lost peer is down.

Clients that connected to a published port through it can then connect through another node.
"""
