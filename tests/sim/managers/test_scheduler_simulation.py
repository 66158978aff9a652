"""The scheduler under random updates and faults; ``make soak SCHEDULER=1`` runs more seeds."""

import shutil
import subprocess
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest
from support.harness import seeds
from support.lab.releases import PROJECT, Release
from support.managers.scheduling import (
    exits,
    moves,
    outages,
    reports,
    scenario,
    stops,
    versions,
    waits,
)
from support.managers.scheduling.queries import deploy, running
from support.managers.scheduling.simulated_swarm import running_world

from manager.cluster import file_versions, offload, schedules
from manager.process import task_reaper
from manager.scheduler import (
    context,
    lingering,
    obstacles,
    report,
    rolling,
    slot_report,
    slots,
    updates,
    upkeep,
)
from manager.scheduler.handover import Handover
from manager.scheduler.lingering import Lingering
from manager.scheduler.residency import Residency
from manager.scheduler.returns import Returns
from manager.scheduler.runs import Runs
from manager.scheduler.slots import Slot
from manager.scheduler.starts import Starter
from manager.scheduler.updates import Update
from swarm.model import NodeAvailability
from swarm.reports.rollout import RolloutWait, SlotPhase, WaitCause, monitor_wait
from swarm.specs import update_config_of
from swarm.util.durations import SECOND


def without_parallelism(spec, *, rollback):
    return replace(update_config_of(spec, rollback=rollback), parallelism=0)


def with_any_exit(self, members, failed, outdated):
    return bool(outdated) and all(map(updates._is_between_runs, outdated))


def prepared_unless_paused(self, slot, is_prepared=Handover._is_prepared):
    return is_prepared(self, slot) and not self._update.is_paused


@pytest.mark.parametrize("block", seeds.blocks(quick=10, long=50, size=25))
def test_the_scheduler_keeps_its_rules(block):
    seeds.run(partial(scenario.simulate, checker=reports.ReportChecker), block, "SCHEDULER=1")


def test_a_task_on_a_down_node_is_not_reported_as_running_while_an_update_fails():
    scenario.simulate(10557651, checker=reports.ReportChecker)


def test_a_late_success_is_not_deleted_before_the_scheduler_has_seen_it():
    scenario.simulate(29868810, checker=reports.ReportChecker)


def test_a_drain_during_an_update_spares_a_task_for_which_no_replacement_waits():
    scenario.simulate(940004222, checker=reports.ReportChecker)


def test_a_finished_global_slot_that_missed_an_update_is_not_reported_as_given_up():
    scenario.simulate(940005068, checker=reports.ReportChecker)


def test_a_task_on_a_down_node_gives_a_revived_slot_no_further_attempts():
    scenario.simulate(940003912, checker=reports.ReportChecker)


def test_an_old_task_does_not_stop_for_a_replacement_that_was_given_up():
    scenario.simulate(20128, checker=reports.ReportChecker)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(2371, id="one commit starts tasks and then changes the update order"),
        pytest.param(3816, id="an old task exits while the update is paused"),
        pytest.param(5261, id="an old task's backoff ends while the update is paused"),
        pytest.param(6829, id="a pending global task names no node"),
        pytest.param(10132, id="a task is rejected just before its start"),
        pytest.param(10206, id="a slot fails that a rollback has revived"),
        pytest.param(31471, id="a task exits while its move is prepared"),
        pytest.param(41854, id="a drained node becomes active before its last task has moved"),
        pytest.param(54863668, id="a drain stops the old task in the commit that retries"),
        pytest.param(219448474, id="an attempt fails seconds after its update was resumed"),
        pytest.param(910001232, id="a task finishes during its move, whose target goes down"),
        pytest.param(920004394, id="a node is drained again after all attempts to move failed"),
        pytest.param(920004414, id="a node returns with a starting task during a rollback"),
        pytest.param(920005174, id="a task begins to run between a plan and its commit"),
        pytest.param(940004670, id="a node returns between a drain's plan and its commit"),
    ],
)
def test_the_checks_accept_a_rare_order_of_events(seed):
    scenario.simulate(seed, checker=reports.ReportChecker)


@pytest.mark.long
def test_the_rules_hold_while_the_store_changes_during_each_plan(monkeypatch):
    monkeypatch.setattr(offload, "MAX_INLINE_TASKS", 0)
    for seed in range(20):
        scenario.simulate(seed)


def slow_to_find(*values):
    """Leave a bug that shows only after many seeds to the release tests."""
    return pytest.param(*values, marks=pytest.mark.release)


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (Starter, "_may_be_running", lambda *_: False, "a slot runs twice"),
        (updates, "update_config_of", without_parallelism, "parallelism|too many replicas"),
        (Residency, "is_stranded", lambda *_: False, outages.GIVEN_UP),
        (Handover, "_is_prepared", lambda *_: True, outages.UNPREPARED),
        (Update, "failure", lambda *_: None, "completed although a task has failed"),
        (Update, "completion", lambda *_: None, f"an update never ends|{waits.SILENT}"),
        (upkeep, "after_restart", lambda _, state, now: state, "restart|too fast"),
        (upkeep, "ended_unstarted", lambda _: False, "tasks are created too fast"),
        (
            Slot,
            "stick",
            lambda self, _, home: setattr(self, "stored_home", home),
            "leaves its data",
        ),
        (context, "must_stop_first", lambda _: False, "a volume has two writers"),
        (obstacles, "why_wait", lambda *_: {}, "a volume has two writers"),
        (slots, "has_run", lambda task: bool(task.node_id), "a home has no data"),
        (Runs, "plan_end", lambda *_, **__: None, "a run is lost"),
        (schedules, "next_run", lambda _, after: after, "a run is early or repeated"),
        (Residency, "may_linger", lambda *_: False, moves.OUTAGE),
        (Lingering, "spare_last_task", lambda *_: None, moves.OUTAGE),
        slow_to_find(lingering, "_retry_time", lambda *_: 0, moves.ENDLESS),
        slow_to_find(upkeep.Upkeep, "_has_own_outcome", lambda *_: False, exits.REPEATED),
        (file_versions, "unused", lambda _, ids: set(ids), "deleted while it is needed"),
        (task_reaper, "unused", lambda *_: set(), "old content is never deleted"),
    ],
)
def test_the_checks_find_a_bug(owner, name, bug, rule):
    def run_seeds():
        for seed in range(300):
            scenario.simulate(seed)

    with patch.object(owner, name, bug), pytest.raises(AssertionError, match=rule):
        run_seeds()


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        slow_to_find(
            Returns, "observe", lambda _, node: node.meta.updated_at, "an update never ends"
        ),
        (rolling, "awaited_node", lambda *_: None, f"{waits.SILENT}|{waits.UNTRUE}"),
        (rolling.Roller, "is_postponed", lambda *_: False, waits.UNTRUE),
    ],
)
def test_the_checks_find_a_wrong_wait(owner, name, bug, rule):
    def run_seeds():
        for seed in range(8, 1000, 10):  # the seeds with long outages
            scenario.simulate(seed)

    with patch.object(owner, name, bug), pytest.raises(AssertionError, match=rule):
        run_seeds()


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (Handover, "_is_prepared", prepared_unless_paused, versions.ABANDONED),
        (rolling, "find_old_version", lambda *_: None, versions.UNREPORTED),
        (Update, "_is_starting_jobs", lambda *_: False, versions.SKIPPED),
        (updates, "_is_between_runs", lambda _: True, versions.SPREADS),
        (Update, "_is_starting_jobs", with_any_exit, versions.CRASH_SPREADS),
    ],
)
def test_the_checks_find_a_wrong_end_of_a_failed_update(owner, name, bug, rule):
    def run_seeds():
        for seed in range(6, 600, 20):  # the seeds that begin with one
            scenario.simulate(seed)

    with patch.object(owner, name, bug), pytest.raises(AssertionError, match=rule):
        run_seeds()


def shifted_delay(seconds):
    return lambda start_at: RolloutWait(WaitCause.RESTART_DELAY, "", start_at + seconds * SECOND)


def giving_up_early(self, slot, planned=slot_report.SlotReporter.planned):
    return (SlotPhase.GIVEN_UP, None) if slot.is_backing_off else planned(self, slot)


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug", "rule"),
    [
        (slot_report.SlotReporter, "planned", giving_up_early, reports.NOT_FINAL),
        (slot_report, "delay_wait", shifted_delay(1), reports.EARLY),
        (upkeep, "delay_wait", shifted_delay(-4), reports.LATE),
        (report, "monitor_wait", lambda until: monitor_wait(until + SECOND), reports.EARLY),
        (report, "monitoring", lambda *_: None, reports.UNTRUE),
        (report, "most_important", lambda _: None, reports.SILENT),
    ],
)
def test_the_checks_find_a_wrong_report(owner, name, bug, rule):
    def run_seeds():
        for seed in range(300):
            scenario.simulate(seed, reports.ReportChecker)

    with patch.object(owner, name, bug), pytest.raises(AssertionError, match=rule):
        run_seeds()


def test_the_checks_find_a_task_that_is_never_evicted():
    """Few seeds exclude a task's node and then leave the task alone, so this test does it."""

    def exclude_node():
        with running_world() as world:
            deploy(world, world.spec("web", replicas=3, constraints=["node.labels.ok==yes"]))
            world.set_label("n1", "no")
            world.run(60)
            world.checker.check_converged()

    exclude_node()
    with (
        patch.object(Residency, "must_leave", lambda *_: False),
        pytest.raises(AssertionError, match="a task stays on an excluded node"),
    ):
        exclude_node()


def test_the_checks_find_an_update_that_leaves_too_few_replicas():
    """Few seeds lose a replica just before an update stops another, so this test does it."""

    def drain_updated_replica():
        with running_world() as world:
            deploy(world, world.spec("web", replicas=3, host_port=80))
            deploy(world, world.spec("web", replicas=3, host_port=80, update_delay=20))
            world.run(8)
            world.set_availability(running(world)[-1].node_id, NodeAvailability.DRAIN)
            world.run(30)

    drain_updated_replica()
    with (
        patch.object(Handover, "reserve", lambda *_: True),
        pytest.raises(AssertionError, match=outages.TOO_FEW),
    ):
        drain_updated_replica()


_COLLECT_FAILURES = """
import sys
sys.path.append(sys.argv[1])
from support.managers.scheduling import scenario
for seed in range(8, 1000, 10):
    try:
        scenario.simulate(seed)
    except AssertionError as error:
        print(error)
"""


@pytest.mark.release
def test_the_checks_find_the_waits_of_release_0_5(tmp_path):
    release = Release.extract("30a853f2", tmp_path / "release")
    # The checks import constants from these modules, which that release lacks.
    for module in ("swarm/util/durations.py", "swarm/settings/compose.py"):
        shutil.copy(PROJECT / module, release.source / module)
    command = [*release.python, "-c", _COLLECT_FAILURES, PROJECT / "tests"]
    failures = subprocess.check_output(command, text=True)
    for rule in ("an update never ends", waits.SILENT, waits.UNTRUE):
        assert rule in failures


@pytest.mark.parametrize("block", seeds.blocks(quick=10, long=60, size=60))
def test_stopped_services_stay_stopped_and_start_again(block):
    for seed in block:
        stops.simulate_stops(seed)


def test_the_checks_accept_two_edits_of_a_stopped_job_in_one_commit():
    stops.simulate_stops(166964460)


@pytest.mark.parametrize("seed", [930003231, 930004621])
def test_the_checks_accept_a_start_just_before_a_stop_in_one_commit(seed):
    stops.simulate_stops(seed)
