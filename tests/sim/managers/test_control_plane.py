"""The whole control plane under stalls; ``make soak JOINT=1`` runs more seeds.

The seeds here are fixed, because elections are random and their bounds hold only almost always.
"""

import json
import os
import subprocess
import sys
from functools import partial
from unittest.mock import AsyncMock, patch

import pytest
from support.control_plane import daemon_faults, disks, rules, scenario
from support.harness import seeds
from support.lab.releases import PROJECT, Release

from agent.networks.absent_peers import AbsentPeer
from manager.dispatcher import keepers
from manager.process.watchdog import Watchdog


@pytest.mark.parametrize(
    "block", [range(2), pytest.param(range(2, 32), marks=pytest.mark.long)], ids=["quick", "long"]
)
def test_the_control_plane_survives_stalls(block):
    seeds.run(scenario.simulate, block, "JOINT=1")


@pytest.mark.long
def test_a_returning_daemon_soon_avoids_a_task_that_has_ended_elsewhere():
    course = daemon_faults.task_ends_while_another_daemon_is_away
    seeds.run(partial(scenario.simulate, course=course), range(3))


@pytest.mark.long
def test_an_interface_is_configured_although_the_kernel_refuses_at_first():
    seeds.run(scenario.simulate, range(1539, 1540), "JOINT=1")


@pytest.mark.long
def test_an_exit_at_the_very_start_of_a_stall_is_reported_in_time():
    seeds.run(scenario.simulate, range(3198, 3199), "JOINT=1")


@pytest.mark.long
@pytest.mark.parametrize(
    "course",
    [
        daemon_faults.task_exits_while_networks_cannot_start,
        daemon_faults.node_is_drained_while_networks_cannot_start,
    ],
)
def test_a_daemon_whose_networks_cannot_start_lets_its_tasks_move(course):
    seeds.run(partial(scenario.simulate, course=course), range(4))


@pytest.mark.long
def test_a_leader_lasts_on_slow_disks():
    seeds.run(partial(scenario.simulate, course=disks.slow_disks), range(16, 22))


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
        (keepers.Keepers, "_answers", lambda *_: False, rules.SERVES_TWICE),
        (keepers, "after_stop", lambda *_: None, rules.ENDLESS_WAIT),
        (AbsentPeer, "hear", lambda peer, now: setattr(peer, "heard_at", now), rules.UNREACHABLE),
    ],
)
def test_it_finds_a_bug_in_the_handling_of_stopped_daemons(owner, name, bug, rule):
    simulate = partial(scenario.simulate, course=scenario.stopped_daemon)
    with patch.object(owner, name, bug), pytest.raises(AssertionError, match=rule):
        seeds.run(simulate, range(100))


@pytest.mark.long
def test_it_finds_a_stop_that_the_scheduler_has_not_ordered():
    simulate = partial(scenario.simulate, course=daemon_faults.all_workers_lose_their_daemons)
    seeds.run(simulate, range(3))
    bug = patch.object(keepers, "is_active", lambda _: False)
    with bug, pytest.raises(AssertionError, match=rules.STOPPED_IN_VAIN):
        seeds.run(simulate, range(1))


def run_script(python, script, *arguments, **variables):
    prelude = f"import json, re, sys; sys.path.append({str(PROJECT / 'tests')!r})\n"
    command = [*python, "-c", prelude + script, *arguments]
    env = os.environ | variables
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, env=env).stdout


@pytest.mark.long
def test_a_seed_gives_the_same_run_in_every_process():
    script = """
from support.control_plane import daemon_faults, scenario
for course in scenario.several_faults, daemon_faults.troubled_daemons:
    world = scenario.simulate(1, course)
    print(world.clock.steps, len(world.checker.committed), *world.rules.tasks, world.gossip.traffic)
"""
    first, second = (run_script([sys.executable], script, PYTHONHASHSEED=each) for each in "12")
    assert first == second


@pytest.fixture(scope="module")
def release_0_7(tmp_path_factory):
    return Release.extract("3d811896", tmp_path_factory.mktemp("release") / "source")


_FIND_SEEDS = """
from support.control_plane import compat_0_7, daemon_faults, scenario

def first_failure(course, rule):
    for seed in range(30):
        try:
            scenario.simulate(seed, getattr(daemon_faults, course))
        except AssertionError as error:
            if re.search(rule, str(error)):
                return seed

print(json.dumps({course: first_failure(course, rule) for course, rule in json.loads(sys.argv[1])}))
"""

_FAULTS_OF_0_7 = {
    "task_ends_while_daemon_is_away": f"{rules.UNREACHABLE}.* has backends",
    "task_is_replaced_while_daemon_is_away": f"{rules.RETURNS}.* to the backends",
    "task_exits_while_kernel_hangs": rules.HIDDEN_EXIT,
}


@pytest.mark.long
def test_it_finds_the_false_announcements_of_release_0_7(release_0_7):
    wanted = json.dumps(list(_FAULTS_OF_0_7.items()))
    found = json.loads(run_script(release_0_7.python, _FIND_SEEDS, wanted))
    for course, seed in found.items():
        assert seed is not None, f"no seed of {course} breaks its rule"
        scenario.simulate(seed, getattr(daemon_faults, course))
