"""The inequalities between the deadlines of the time budget."""

import pytest

from agent.dataplane.paths import ANSWER_TIME
from agent.gossip.config import LAN
from manager.dispatcher.sessions import JITTER
from manager.etcd.group import LEASE_SECONDS, SILENCE_SECONDS
from manager.raft.config import MAX_VOTERS
from swarm import timing as t

PERIOD = t.HEARTBEAT_PERIOD
SHORTEST_PERIOD = PERIOD - PERIOD / JITTER
ELECTION = 2 * t.ELECTION_TIMEOUT
TO_RECONNECT = t.RECONNECT_PERIODS * PERIOD
ASKING_ALL = t.ASK_OTHERS_PERIODS + t.ASK_NEXT_PERIODS * (MAX_VOTERS // 2 - 1)
"""Periods until a node has got past all managers that may hang while the rest have a quorum."""

RULES = {
    "a few lost Raft heartbeats cause no election": (5 * t.RAFT_TICK, t.ELECTION_TIMEOUT),
    "a dead leader is noticed before a slow write": (t.ELECTION_TIMEOUT, t.WRITE_TIMEOUT),
    "a stream outlasts an election": (ELECTION, t.STREAM_LEADER_WAIT),
    "a call outlasts the replacement of a leader whose disk hangs": (
        t.WRITE_TIMEOUT + ELECTION,
        t.LEADER_WAIT,
    ),
    "a call outlasts the replacement of a leader in etcd": (
        LEASE_SECONDS + SILENCE_SECONDS,
        t.LEADER_WAIT,
    ),
    "a stalled disk is named before the allocator that waits for it": (
        t.MAX_WRITE_TIMEOUT,
        t.PROGRESS_TIMEOUT,
    ),
    "the scheduler resumes within a second": (t.MAX_SCHEDULER_PAUSE, 1),
    "the scheduler's pause is no stall": (t.MAX_SCHEDULER_PAUSE, t.PROGRESS_TIMEOUT),
    "the nodes have reconnected before a leader hands over again": (
        t.MAX_ELECTION_TIMEOUT + t.ANSWER_TIMEOUT + t.MAX_RECONNECT_PAUSE,
        t.HANDOVER_INTERVAL,
    ),
    "a node outwaits the replacement of a starved and stuck leader": (
        2 * t.MAIN_LOOP_TIMEOUT + 2 * t.MAX_ELECTION_TIMEOUT,
        t.MAX_ANSWER_TIMEOUT,
    ),
    "a heartbeat gets past hanging managers before the node is down": (
        1 + t.PROBE_PERIODS + ASKING_ALL,
        t.MISSED_HEARTBEATS,
    ),
    "a node gets past hanging managers to a new leader": (
        t.MAX_RECONNECT_PAUSE + 2 * t.ANSWER_TIMEOUT + (t.PROBE_PERIODS + ASKING_ALL) * PERIOD,
        TO_RECONNECT,
    ),
    "a node returns in time to a leader whose clock stood still": (
        t.MAX_RECONNECT_PAUSE,
        (t.MISSED_HEARTBEATS - 1) * SHORTEST_PERIOD,
    ),
    "a manager without a leader says so before the node gives up": (
        t.STREAM_LEADER_WAIT,
        t.ANSWER_TIMEOUT,
    ),
    "a busy leader says so before the node gives up": (t.ADMISSION_WAIT, t.ANSWER_TIMEOUT),
    "a busy leader outwaits several of a node's longest attempts": (
        3 * (t.MAX_ANSWER_TIMEOUT + t.MAX_RECONNECT_PAUSE),
        t.MAX_POSTPONEMENT,
    ),
    "traffic avoids a dead node of a small cluster before its tasks are replaced": (
        (1 + LAN.suspicion_mult) * LAN.probe_interval + t.CUT_OFF_AFTER,
        t.MISSED_HEARTBEATS * SHORTEST_PERIOD,
    ),
    "peers keep a node's connections for as long as a new leader waits for it": (
        t.MAX_ELECTION_TIMEOUT + TO_RECONNECT,
        t.DOWN_AFTER,
    ),
    "a lease covers a restart of 30 seconds and an election": (
        t.ANNOUNCE_TIMEOUT + 30 + ELECTION + t.MAX_RECONNECT_PAUSE,
        t.STOP_LEASE,
    ),
    "a new leader needs no more time than a lease": (TO_RECONNECT, t.STOP_LEASE),
    "a host is dead only after several rounds of probes": (
        3 * t.KEEPER_INTERVAL + t.KEEPER_TIMEOUT,
        t.MIN_HOST_SILENCE,
    ),
    "peers can restore a host's routes for as long as the leader waits for it": (
        max(t.MIN_HOST_SILENCE, t.MISSED_HEARTBEATS * PERIOD) + TO_RECONNECT,
        t.DOWN_AFTER,
    ),
    "clients with affinity outwait a restart of 30 seconds": (30, t.AFFINITY_HOLD),
    "in a small cluster, they leave a task before its lease ends": (
        (1 + LAN.suspicion_mult) * LAN.probe_interval + t.AFFINITY_HOLD + ANSWER_TIME,
        t.STOP_LEASE,
    ),
    "peers keep a stopped daemon's tasks for the longest lease": (
        t.MAX_STOP_LEASE,
        LAN.tombstone_age,
    ),
    "a keeper is asked several times before its node is down": (
        3 * t.KEEPER_INTERVAL + t.KEEPER_TIMEOUT,
        t.MISSED_HEARTBEATS * SHORTEST_PERIOD / 2,
    ),
    "the slowest node syncs before gossip forgets a deletion": (
        t.MAX_GOSSIP_SLOWDOWN * LAN.bulk_sync_interval,
        LAN.tombstone_age,
    ),
}


@pytest.mark.parametrize("rule", RULES)
def test_deadlines_fit_together(rule):
    needed, available = RULES[rule]
    assert needed < available
