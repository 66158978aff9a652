"""The whole control plane under stalls; ``make soak JOINT=1`` runs more seeds.

The seeds here are fixed, because elections are random and their bounds hold only almost always.
"""

import itertools
import os
import subprocess
import sys
from functools import partial
from unittest.mock import AsyncMock, patch

import pytest
from support.control_plane import (
    busy_engine,
    daemon_faults,
    disks,
    rules,
    scenario,
    service_changes,
    start_faults,
)
from support.harness import seeds
from support.lab.releases import PROJECT

from agent.networks.absent_peers import AbsentPeer
from agent.session.service import Session
from manager.dispatcher import keepers
from manager.process.watchdog import Watchdog

_FIXED_WEIGHTS = scenario.COURSES | dict.fromkeys(
    start_faults.COURSES | service_changes.COURSES | busy_engine.COURSES, 0
)
"""The weights with which the seeds of earlier faults draw their course."""


@pytest.mark.parametrize(
    "block", [range(2), pytest.param(range(2, 24), marks=pytest.mark.long)], ids=["quick", "long"]
)
def test_the_control_plane_survives_stalls(block):
    seeds.run(scenario.simulate, block, "JOINT=1")


@pytest.mark.long
def test_a_returning_daemon_soon_avoids_a_task_that_has_ended_elsewhere():
    course = daemon_faults.task_ends_while_another_daemon_is_away
    seeds.run(partial(scenario.simulate, course=course), range(3))


@pytest.mark.long
def test_an_interface_is_configured_although_the_kernel_refuses_at_first():
    scenario.simulate(1539, weights=_FIXED_WEIGHTS)


@pytest.mark.long
def test_an_exit_at_the_very_start_of_a_stall_is_reported_in_time():
    scenario.simulate(3198, weights=_FIXED_WEIGHTS)


@pytest.mark.long
@pytest.mark.parametrize(
    "course",
    [
        daemon_faults.task_exits_while_networks_cannot_start,
        daemon_faults.node_is_drained_while_networks_cannot_start,
    ],
)
def test_a_daemon_whose_networks_cannot_start_lets_its_tasks_move(course):
    seeds.run(partial(scenario.simulate, course=course), range(2))


@pytest.mark.long
def test_tasks_move_whichever_step_of_a_start_hangs():
    seeds.run(partial(scenario.simulate, course=start_faults.start_hangs), range(17))


@pytest.mark.long
def test_a_starting_task_moves_if_the_networks_cannot_start_again():
    course = start_faults.start_of_task_is_interrupted
    seeds.run(partial(scenario.simulate, course=course), range(0, 9, 3))


@pytest.mark.long
def test_networks_that_start_again_forget_the_names_of_ended_tasks():
    scenario.simulate(3, start_faults.running_networks_fail)


@pytest.mark.long
def test_a_new_runner_knows_that_its_tasks_are_running():
    simulate = partial(scenario.simulate, course=start_faults.running_networks_fail)
    simulate(0)
    outdated = patch.object(Session, "refresh_tasks", AsyncMock())
    with outdated, pytest.raises(AssertionError, match=rules.HEALTHY_STOPPED):
        seeds.run(simulate, range(10))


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


@pytest.mark.long
@pytest.mark.parametrize(
    ("course", "step", "options"),
    [
        (busy_engine.job_meets_busy_engine, "unmount", {"mode": "job"}),
        (busy_engine.job_meets_busy_engine, "log", {"mode": "replicated", "restarts": True}),
        (busy_engine.service_meets_busy_engine, "log", {"end": "update", "restarts": True}),
        (busy_engine.service_meets_busy_engine, "log", {"end": "health"}),
        (busy_engine.service_meets_busy_engine, "notice", {"end": "crash"}),
        (busy_engine.service_meets_busy_engine, "notice", {"end": "crash", "restarts": True}),
        (busy_engine.job_meets_busy_engine, "notice", {"restarts": True}),
        (busy_engine.service_meets_busy_engine, "copy", {"end": "removal"}),
        (busy_engine.update_meets_hanging_start, "create", {}),
        (busy_engine.update_meets_hanging_start, "mount", {"volume": "data"}),
        (busy_engine.update_meets_hanging_start, "mount", {"volume": "another"}),
    ],
)
def test_an_engine_that_hangs_on_one_container_holds_up_nothing_else(course, step, options):
    scenario.simulate(0, course, step=step, **{"restarts": False, **options})


@pytest.mark.long
def test_it_finds_a_job_that_is_repeated_for_lack_of_its_exit_code():
    simulate = partial(scenario.simulate, course=busy_engine.job_meets_busy_engine, step="unmount")
    bug = patch("agent.tasks.silence.exit_code_matters", lambda *_, **__: False)
    with bug, pytest.raises(AssertionError, match=rules.JOB_REPEATED):
        seeds.run(simulate, range(10))


def for_release(*values):
    return pytest.param(*values, marks=pytest.mark.release)


@pytest.mark.long
@pytest.mark.parametrize(
    ("slow", "joins_before_mount", "daemon_starts"),
    [
        ({}, False, True),
        ({"mount": 25}, True, False),
        ({"unmount": 5, "mount": 25}, False, True),
        *(
            for_release({step: seconds}, joins_before_mount, daemon_starts)
            for step, seconds, joins_before_mount, daemon_starts in itertools.product(
                ("mount", "unmount"), (1, 18, 34, 60), (False, True), (False, True)
            )
        ),
    ],
    ids=str,
)
def test_a_service_has_its_backend_again_after_docker_restart(
    slow, joins_before_mount, daemon_starts
):
    options = {"joins_before_mount": joins_before_mount, "daemon_starts": daemon_starts}
    scenario.simulate(1, busy_engine.container_is_restarted, slow=slow, **options)


@pytest.mark.long
@pytest.mark.parametrize(
    ("step", "seconds", "monitor"),
    [
        ("unmount", 60, 120),
        ("notice", 90, 45),
        for_release("unmount", 90, 45),
        for_release("log", 60, 120),
        for_release("log", 90, 45),
        for_release("notice", 100, 120),
    ],
)
def test_a_crash_fails_an_update_however_late_the_engine_reports_it(step, seconds, monitor):
    course = busy_engine.release_crashes_on_busy_engine
    scenario.simulate(0, course, step=step, seconds=seconds, monitor=monitor)


@pytest.mark.long
@pytest.mark.parametrize("reason", ["attempts", "never running"])
def test_a_crashed_task_waits_for_an_exit_code_that_its_managers_need(reason):
    scenario.simulate(0, busy_engine.exit_code_is_needed, step="unmount", reason=reason)


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *map(for_release, range(1, 6))])
def test_a_returning_daemon_does_not_announce_a_task_that_has_become_unhealthy(seed):
    scenario.simulate(seed, service_changes.task_becomes_unhealthy_while_daemon_is_away)


def run_script(script, **variables):
    prelude = f"import sys; sys.path.append({str(PROJECT / 'tests')!r})\n"
    command = [sys.executable, "-c", prelude + script]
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
    first, second = (run_script(script, PYTHONHASHSEED=each) for each in "12")
    assert first == second
