"""The whole control plane under stalls; ``make soak JOINT=1`` runs more seeds.

The seeds here are fixed, because elections are random and their bounds hold only almost always.
"""

import os
import subprocess
import sys
from functools import partial
from unittest.mock import AsyncMock, patch

import pytest
from support.control_plane import rules, scenario
from support.harness import seeds
from support.lab.releases import PROJECT, Release

from agent.networks.absent_peers import AbsentPeer
from manager.dispatcher.leases import Leases
from manager.process.watchdog import Watchdog


@pytest.mark.parametrize(
    "block", [range(2), pytest.param(range(2, 32), marks=pytest.mark.long)], ids=["quick", "long"]
)
def test_the_control_plane_survives_stalls(block):
    seeds.run(scenario.simulate, block, "JOINT=1")


@pytest.mark.long
def test_a_leader_whose_scheduler_hangs_is_replaced_by_its_watchdog():
    simulate = partial(scenario.simulate, course=scenario.stuck_loop_of_leader)
    seeds.run(simulate, range(2))
    disabled = patch.object(Watchdog, "_hand_over", AsyncMock())
    with disabled, pytest.raises(AssertionError, match=rules.NO_TAKEOVER):
        seeds.run(simulate, range(2))


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (Leases, "_remainder", lambda *_: None, rules.SERVES_TWICE),
        (Leases, "_remainder", lambda _, node: node.status.lease, rules.ENDLESS_WAIT),
        (AbsentPeer, "hear", lambda peer, now: setattr(peer, "heard_at", now), rules.UNREACHABLE),
    ],
)
def test_it_finds_a_bug_in_the_handling_of_stopped_daemons(owner, name, bug, rule):
    simulate = partial(scenario.simulate, course=scenario.stopped_daemon)
    with patch.object(owner, name, bug), pytest.raises(AssertionError, match=rule):
        seeds.run(simulate, range(100))


def run_script(python, script, *arguments, **variables):
    prelude = f"import sys; sys.path.append({str(PROJECT / 'tests')!r})\n"
    prelude += "from support.control_plane import scenario\n"
    command = [*python, "-c", prelude + script, *arguments]
    env = os.environ | variables
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, env=env).stdout


@pytest.mark.long
def test_a_seed_gives_the_same_run_in_every_process():
    script = "world = scenario.simulate(1, scenario.several_faults)\n"
    script += "print(world.clock.steps, world.checker.committed, world.gossip.traffic)"
    first, second = (run_script([sys.executable], script, PYTHONHASHSEED=each) for each in "12")
    assert first == second


@pytest.fixture(scope="module")
def release_0_6(tmp_path_factory):
    return Release.extract("e59a49f5", tmp_path_factory.mktemp("release") / "source")


_FIND_SEED = """
course, rule = sys.argv[1:]
for seed in range(50):
    try:
        scenario.simulate(seed, getattr(scenario, course))
    except AssertionError as error:
        if rule in str(error):
            print(seed)
            break
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("course", "rule"),
    [
        (scenario.stuck_disk_of_leader, rules.NO_TAKEOVER),
        (scenario.stall_while_scheduling, rules.SCHEDULER_SLEEPS),
        (scenario.stuttering_follower, rules.HEALTHY_DOWN),
    ],
)
def test_it_finds_the_stalls_of_release_0_6(release_0_6, course, rule):
    seed = run_script(release_0_6.python, _FIND_SEED, course.__name__, rule)
    assert seed, "no seed breaks the rule"
    scenario.simulate(int(seed), course)
