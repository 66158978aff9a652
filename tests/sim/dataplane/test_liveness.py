"""The liveness detector under simulated loss, delay, flapping and stalls."""

from __future__ import annotations

import heapq
import math
from ipaddress import ip_address
from random import Random

import pytest

from agent.dataplane import PathState
from agent.dataplane.plan.liveness_detector import MAX_HOLD, SURVEY_SIZE, Detector, Path

REACHABLE, UNREACHABLE, LOST = PathState
PATH = Path(ip_address("10.0.0.0"), encrypted=False)
REPORT_INTERVAL = 0.5


class Simulation:
    """One node with paths to its peers. ``history`` has the state changes of ``PATH``."""

    def __init__(self, seed, peers=1):
        self.rng = Random(seed)
        self.paths = [Path(PATH.vtep + n, kind) for n in range(peers) for kind in (False, True)]
        self.detector = Detector()
        self.detector.set_paths(self.paths)
        self.now = 0.0
        self.in_use = {PATH}
        self.blocked = set()
        self.loss = 0.0
        self.round_trip = 0.001
        self.probes = 0
        self.history = []
        self._answers = []
        self._next_report = 0.0

    @property
    def state(self):
        return self.detector.failed.get(PATH, REACHABLE)

    def run(self, seconds):
        end = self.now + seconds
        while self.now < end:
            self._step()
            due = self.detector.next_due()
            answer = self._answers[0][0] if self._answers else math.inf
            wake_up = min(end, self._next_report, answer, math.inf if due is None else due)
            self.now = max(self.now, wake_up) + self.rng.uniform(0.0001, 0.003)

    def warm_up(self):
        self.run(self.rng.uniform(10, 11))

    def outage(self, seconds):
        self.blocked = {PATH}
        self.run(seconds)
        self.blocked = set()

    def _step(self):
        while self._answers and self._answers[0][0] <= self.now:
            self.detector.answered(heapq.heappop(self._answers)[1], self.now)
        if self.now >= self._next_report:
            self._next_report = self.now + REPORT_INTERVAL
            for path in sorted(self.in_use):
                self.detector.used(path, self.now)
        for path, _ in self.detector.tick(self.now):
            self.probes += 1
            if path not in self.blocked and self.rng.random() < (1 - self.loss) ** 2:
                arrival = self.now + self.round_trip * self.rng.uniform(0.8, 1.2)
                heapq.heappush(self._answers, (arrival, path))
        if PATH in self.detector.changed:
            self.history.append(self.state)
        self.detector.changed.clear()


@pytest.fixture(params=range(10))
def sim(request):
    return Simulation(seed=request.param)


def test_an_outage_is_noticed_early_and_given_up_late(sim):
    sim.warm_up()
    sim.outage(0.7)
    assert sim.detector.failed == {PATH: UNREACHABLE}
    sim.in_use.clear()
    sim.outage(9.3)
    assert sim.state is UNREACHABLE
    sim.outage(1)
    assert sim.state is LOST
    sim.outage(sim.rng.uniform(0, 100))
    sim.run(2.5)
    assert sim.history == [UNREACHABLE, LOST, UNREACHABLE, REACHABLE]
    assert sim.detector.failures == 1


def test_a_path_that_never_answered_is_avoided_but_not_lost(sim):
    sim.outage(0.5)
    assert sim.state is UNREACHABLE
    sim.outage(60)
    assert sim.history == [UNREACHABLE]


@pytest.mark.parametrize("round_trip", [0.001, 0.1, 0.25])
def test_distance_and_some_loss_raise_no_suspicion(sim, round_trip):
    sim.round_trip = round_trip
    sim.loss = 0.05
    sim.run(600)
    assert sim.history == []


def test_the_delay_of_a_satellite_link_is_learned(sim):
    sim.round_trip = 0.8
    sim.run(20)
    sim.history.clear()
    sim.run(300)
    assert (sim.state, sim.history) == (REACHABLE, [])
    sim.outage(4)
    assert sim.state is UNREACHABLE


def test_heavy_loss_resets_nothing(sim):
    sim.loss = 0.4
    sim.run(600)
    assert set(sim.history) == {UNREACHABLE, REACHABLE}


def test_flapping_is_damped_and_later_forgiven(sim):
    sim.warm_up()
    for _ in range(50):
        sim.outage(sim.rng.uniform(1.6, 3))
        sim.run(sim.rng.uniform(1, 3))
    assert LOST not in sim.history
    assert sim.history.count(REACHABLE) <= 2
    sim.run(MAX_HOLD)
    assert sim.state is REACHABLE
    sim.run(60)
    sim.outage(2)
    sim.run(1.6)
    assert sim.state is REACHABLE


def test_a_stalled_agent_suspects_nobody(sim):
    sim.loss = 0.05
    sim.round_trip = 0.03
    for _ in range(300):
        sim.run(sim.rng.uniform(0, 0.5))
        sim.now += sim.rng.choice([0.5, 2, 60])
    assert sim.history == []


def test_a_stall_does_not_turn_two_short_outages_into_a_long_one(sim):
    sim.warm_up()
    sim.outage(2)
    sim.now += 60
    sim.outage(2)
    assert sim.history == [UNREACHABLE]


def test_the_cost_follows_the_traffic():
    sim = Simulation(seed=0, peers=1000)
    sim.in_use = set(sim.paths[:10])
    sim.run(10)
    assert 380 <= sim.probes <= 440
    sim.in_use.clear()
    sim.run(2)
    assert sim.detector.next_due() is None


def test_a_failure_reveals_others_on_a_limited_number_of_idle_paths():
    sim = Simulation(seed=0, peers=1000)
    sim.blocked = set(sim.paths)
    sim.run(0.9)
    assert len(sim.detector.failed) == 2 + SURVEY_SIZE


def test_a_path_that_cannot_be_probed_counts_as_reachable(sim):
    sim.outage(2)
    sim.detector.set_paths([])
    sim.outage(20)
    assert sim.history == [UNREACHABLE, REACHABLE]
    assert sim.detector.next_due() is None
