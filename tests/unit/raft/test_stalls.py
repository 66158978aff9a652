"""Groups of Raft cores whose disks are slow or hang. Times are ticks."""

import math
import random
from collections import Counter, defaultdict

import pytest

from manager.raft.config import RaftNodeConfig
from manager.raft.core import RaftCore
from manager.raft.errors import ConfChangeRejectedError, ConfChangeRejection
from manager.raft.membership import ConfChange, ConfChangeType, RaftMembership
from manager.raft.messages import RaftSnapshot
from manager.raft.pace import HANDOVER_TICKS
from manager.raft.ready import StoredState
from manager.raft.write_timer import MAX_TICKS, MIN_TICKS
from manager.replication import LogMember


class Group:
    """Members 1 to ``size``, of which the first leads. Messages take no time."""

    def __init__(self, size=3, seed=1):
        ids = range(1, size + 1)
        members = {i: LogMember(raft_id=i, node_id=f"n{i}", addr=f"a{i}") for i in ids}
        stored = StoredState(snapshot=RaftSnapshot(membership=RaftMembership(members=members)))
        self.rng = random.Random(seed)
        self.cores = {
            i: RaftCore(
                RaftNodeConfig(cluster_id="c", raft_id=i, node_id=f"n{i}", addr=f"a{i}"),
                stored,
                self.rng,
            )
            for i in ids
        }
        self.delay = dict.fromkeys(ids, 0)
        self.jitter = 0
        self.is_busy = True
        self.now = 0
        self.votes = defaultdict(dict)
        self.reads = []
        self._writes = {}
        self.cores[1].campaign()
        self.run(2)

    @property
    def leader(self):
        return next((core for core in self.cores.values() if core.leader), None)

    def run(self, ticks, **lateness):
        """Let time pass, with a proposal in every tick while the group is busy."""
        for _ in range(ticks):
            self.now += 1
            for core in self.cores.values():
                core.tick(**lateness)
            if self.is_busy and self.leader and not self.leader.leader.transfer:
                self.leader.propose(b"x")
            while sum(map(self._work, self.cores.values())):
                pass

    def _work(self, core):
        ready = core.ready()
        self.reads += ready.reads
        if core.vote:
            self.votes[core.term][core.id] = core.vote
        if ready.batch:
            self._writes[core.id] = self.now + self.rng.randint(0, self.jitter)
        for message in ready.messages:
            if message.to in self.cores:
                self.cores[message.to].step(message)
        if self.now >= self._writes.get(core.id, math.inf) + self.delay[core.id]:
            del self._writes[core.id]
            core.advance()
            return True
        return not ready.idle

    def slow_down(self, delays):
        """Set the members' delays, and let them notice."""
        self.delay = dict(enumerate(delays, 1))
        self.run(3 * max(delays))

    def without_leader(self):
        """Take the leader away, and return it."""
        return self.cores.pop(self.leader.id)

    def ticks_until_elected(self):
        for ticks in range(600):
            if self.leader:
                return ticks
            self.run(1)
        raise AssertionError("no leader is elected")

    def commits_within(self, ticks):
        before = max(core.log.last_index for core in self.cores.values())
        self.run(ticks)
        return self.leader is not None and self.leader.log.applied > before


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("delay", [MIN_TICKS + 10, math.inf])
def test_a_leader_whose_disk_falls_behind_is_replaced_once(size, delay):
    group = Group(size)
    group.delay[1] = delay
    assert group.commits_within(MIN_TICKS + 3)
    group.run(300)
    group.delay[1] = 0
    group.run(5)
    assert (group.leader.id, group.leader.term) == (2, 2)
    assert group.cores[1].log.applied == group.leader.log.applied


@pytest.mark.parametrize("delay", [15, 30, 200])
def test_equally_slow_disks_keep_the_leader_until_its_own_hangs(delay):
    group = Group()
    group.delay = dict.fromkeys(group.cores, delay)
    assert group.commits_within(700)
    assert group.leader.term == 1
    group.delay = {1: math.inf, 2: 0, 3: 0}
    assert group.commits_within(MAX_TICKS + 3)


def test_erratic_disks_cause_no_endless_elections():
    group = Group()
    group.jitter = 60
    group.run(300)
    term = group.cores[1].term
    assert group.commits_within(1500)
    assert group.leader.term == term


def test_a_leader_that_the_quorum_needs_stays():
    group = Group()
    del group.cores[3]
    group.delay[1] = math.inf
    group.run(300)
    group.delay[1] = 0
    assert group.commits_within(2)
    assert group.leader.term == 1


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("delays", [(30, 30), (0, 50), (0, 0, 50), (40, 40, 40)])
def test_disks_that_are_slower_than_an_election_still_elect_a_leader(delays, seed):
    group = Group(2 * len(delays) - 1, seed)
    group.delay = dict(enumerate(delays, 2))
    group.cores = {i: group.cores[i] for i in group.delay}
    assert group.commits_within(600)


@pytest.mark.parametrize(
    "delays", [(30, 30), (0, 50), (50, 50, 50), (0, 0, 50), (0, 5, 30, 50), (30, 30, 30, 30)]
)
def test_no_rival_ends_an_election_whose_votes_are_being_saved(delays):
    """Only a term in which no candidate has a majority may end without a leader."""
    for seed in range(10):
        group = Group(3 if len(delays) == 2 else 5, seed)
        group.is_busy = False
        group.delay = dict(enumerate(delays, 2))
        group.cores = {i: group.cores[i] for i in group.delay}
        group.ticks_until_elected()
        for term in range(2, group.leader.term):
            votes = Counter(group.votes[term].values())
            assert max(votes.values()) <= len(group.leader.log.membership.voters) // 2, seed


@pytest.mark.parametrize("seed", range(5))
def test_a_vote_that_never_reaches_the_disk_delays_an_election_only_for_a_while(seed):
    group = Group(5, seed)
    group.without_leader()
    group.is_busy = False
    group.delay[5] = math.inf
    group.cores[2]._campaign()
    group.cores[3]._campaign()
    assert group.ticks_until_elected() < MAX_TICKS + 50


@pytest.mark.parametrize("seed", range(5))
def test_a_leader_that_returns_during_a_slow_election_does_not_spoil_it(seed):
    group = Group(seed=seed)
    group.is_busy = False
    group.delay = dict.fromkeys(group.cores, 30)
    leader = group.without_leader()
    group.run(25)
    group.cores[leader.id] = leader
    group.run(150)
    assert group.leader.term == 2


def test_slow_disks_wait_for_a_paused_leader():
    group = Group()
    group.slow_down([30, 30, 30])
    leader = group.without_leader()
    group.run(50)
    group.cores[leader.id] = leader
    assert group.commits_within(100)
    assert group.leader.term == 1


@pytest.mark.parametrize("seed", range(5))
def test_disks_that_have_recovered_do_not_wait(seed):
    group = Group(seed=seed)
    group.slow_down([30, 30, 30])
    group.delay = dict.fromkeys(group.cores, 0)
    group.run(2)
    group.without_leader()
    group.run(20)
    assert all(core.leader_id != 1 for core in group.cores.values())


@pytest.mark.parametrize("is_busy", [False, True], ids=["one write", "busy"])
@pytest.mark.parametrize("delays", [(5, 5, 0), (15, 0, 15), (50, 50, 1), (30, 10, 30, 0, 30)])
def test_the_member_with_a_healthy_disk_takes_over_and_stays(delays, is_busy):
    group = Group(len(delays))
    group.is_busy = is_busy
    group.delay = dict(enumerate(delays, 1))
    group.leader.propose(b"x")
    group.run(6 * max(delays))
    assert group.delay[group.leader.id] == min(delays)
    group.is_busy = True
    assert group.commits_within(700)
    assert group.leader.term == 2


def test_a_single_slow_write_costs_no_leadership():
    group = Group()
    group.is_busy = False
    group.delay[1] = MIN_TICKS - 2
    group.leader.propose(b"x")
    group.run(MIN_TICKS - 3)
    group.delay[1] = 0
    group.run(50)
    last_index = group.leader.log.last_index
    group.run(50)
    assert (group.leader.term, group.leader.log.last_index) == (1, last_index)


@pytest.mark.long
def test_slowness_that_follows_the_leader_causes_few_handovers():
    group = Group()
    for _ in range(3 * HANDOVER_TICKS):
        group.delay = {i: 10 if core.leader else 0 for i, core in group.cores.items()}
        group.run(1)
    assert 2 <= group.leader.term <= 4


def test_a_checkpoint_on_a_slow_disk_costs_no_leadership():
    """It takes three syncs, and the followers make theirs at other times."""
    group = Group()
    group.slow_down([50, 50, 50])
    group.delay[1] = 150
    group.run(150)
    group.delay[1] = 50
    assert group.commits_within(200)
    assert group.leader.term == 1


def test_a_transfer_waits_for_the_slow_disk_of_its_target():
    group = Group()
    group.slow_down([30, 30, 30])
    group.is_busy = False
    group.run(60)
    group.leader.transfer_leadership(3)
    group.is_busy = True
    assert group.commits_within(150)
    assert (group.leader.id, group.leader.term) == (3, 2)


def test_a_read_waits_for_the_first_write_of_a_new_leader():
    group = Group()
    group.without_leader()
    group.delay = {2: 50, 3: 50}
    group.ticks_until_elected()
    group.leader.request_read()
    group.run(60)
    assert [read.index is not None for read in group.reads] == [True]


def assert_only_the_third_can_be_removed(group):
    with pytest.raises(ConfChangeRejectedError) as refusal:
        group.leader.change_membership(ConfChange(kind=ConfChangeType.REMOVE, raft_id=2))
    assert refusal.value.reason is ConfChangeRejection.QUORUM
    assert group.leader.leader.active_members() == {1, 2}
    group.leader.change_membership(ConfChange(kind=ConfChangeType.REMOVE, raft_id=3))
    assert group.commits_within(2)


@pytest.mark.parametrize(("ticks", "skipped"), [(11, 0), (2, 10)])
def test_an_overloaded_leader_does_not_rely_on_a_dead_member(ticks, skipped):
    group = Group()
    del group.cores[3]
    group.run(ticks, patience=90, skipped=skipped)
    assert_only_the_third_can_be_removed(group)


def test_a_leader_does_not_rely_on_a_member_that_answers_but_cannot_write():
    group = Group()
    group.delay[3] = math.inf
    group.run(1)
    index = group.leader.log.commit
    assert group.leader.leader.is_awaiting(index)
    group.run(MIN_TICKS)
    assert not group.leader.leader.is_awaiting(index)
    assert_only_the_third_can_be_removed(group)
