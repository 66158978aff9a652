"""What random histories draw, when they observe, and which results they accept."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import inf

import pytest

from conformance import outcomes
from conformance.histories import verdict
from conformance.histories.archive import Archive
from conformance.histories.cluster import Status
from conformance.histories.comparison import ASPECTS, WITHOUT_NODE
from conformance.histories.drains import DrainGroup
from conformance.histories.generator import MAX_REPLICAS, generate
from conformance.histories.journal import lowest_overlap
from conformance.histories.model import (
    NO_NODE,
    Action,
    History,
    Image,
    Observation,
    Program,
    Settings,
    Step,
    Task,
    Version,
)
from conformance.histories.rules import RULES, Rule
from conformance.histories.settling import CHANGE_TIMEOUT, Settling

OLD = "an old version still runs in 2 tasks"
ONE_OLD = "an old version still runs in 1 task"


def history(program=Program.SERVES, mode="replicated", **fault):
    create = Step(Action.CREATE, Version(0, program), 2)
    release = Step(Action.RELEASE, Version(1, program, **fault))
    return History(0, Settings(mode=mode), (create, release))


SOUND, JOB, NO_IMAGE = history(), history(Program.FINISHES), history(image=Image.ABSENT)
CRASH = history(Program.NEEDS_DATABASE)
PARTIAL = history(image=Image.MANAGER_ONLY)


def release(program, first=Program.SERVES, **settings):
    """Return a history whose second version has another program."""
    steps = Step(Action.CREATE, Version(0, first), 2), Step(Action.RELEASE, Version(1, program))
    return History(0, Settings(**settings), steps)


def then(history, action, **fields):
    return replace(history, steps=(*history.steps, Step(action, **fields)))


BROKEN, BROKEN_ONCE = release(Program.CRASHES), release(Program.CRASHES, restart="none")
BROKEN_JOB = release(Program.CRASHES, Program.FINISHES, restart="none")


def seen(serving, state="completed", command="succeeds", **fields):
    fields = {"version": 1, "replicas": 2} | fields
    return Observation(serving=serving, state=state, command=command, **fields)


def paused(serving, **fields):
    return seen(serving, "paused", "fails", **fields)


START = seen([0, 0], version=0)


def runs_of(history, results, before=START):
    """Return runs that differ only in their last step."""
    return [[*[START] * (len(history.steps) - 2), before, last] for last in results]


def judge_all(history, ours, docker, before=START):
    first, *repetitions = runs_of(history, ours, before)
    return verdict.judge(history, first, runs_of(history, docker, before), repetitions)


def judge(history, ours, docker, before=START):
    """Judge the last step of a history whose results are the same in all runs."""
    return judge_all(history, [ours] * verdict.RUNS, [docker] * verdict.RUNS, before)


def task(state, number=0, version=1, desired="running", slot=1):
    return Task(
        id=str(number), slot=str(slot), node="worker", version=version, state=state, desired=desired
    )


def crashes(count):
    return [task("failed", number) for number in range(count)]


def slots(*states):
    """Return a new task for each of the first slots."""
    return [task(state, slot, slot=slot) for slot, state in enumerate(states, 1)]


@pytest.mark.parametrize(
    ("history", "ours", "docker", "harm"),
    [
        (SOUND, seen([1]), seen([1, 1]), "fewer tasks serve"),
        (NO_IMAGE, seen([]), seen([0]), "fewer tasks serve"),
        (SOUND, seen([1, 1, 1]), seen([1, 1]), "too many tasks"),
        (SOUND, seen([0, 0], message=OLD), seen([1]), "the spec's version"),
        (CRASH, seen([0, 0], "paused", message=OLD), seen([0, 1], "paused"), "the spec's version"),
        (CRASH, seen([0, 1], "paused", message=ONE_OLD), seen([1, 1]), "the spec's version"),
        (NO_IMAGE, seen([0, 0], message=OLD), seen([0, 0], "", "hangs"), "false success"),
        (NO_IMAGE, seen([0, 0]), seen([]), "hides an old version"),
        (NO_IMAGE, seen([0], message=OLD), seen([]), "hides an old version"),
        (SOUND, seen([0, 0], version=0), seen([1, 1]), "rolled back"),
        (JOB, seen([], runs=[1]), seen([], runs=[1, 1]), "less often"),
        (JOB, seen([], runs=[0, 0]), seen([], runs=[1, 1, 1]), "spec's version runs less often"),
        (NO_IMAGE, seen([], command="is refused"), seen([], command="hangs"), "is refused"),
        (JOB, seen([], runs=[1, 1, 1]), seen([], runs=[1, 1]), "too often"),
        (SOUND, seen([1, 1], command="hangs"), seen([1, 1]), "not report a success"),
        (SOUND, seen([1, 1], command="fails"), seen([1, 1]), "not report a success"),
        (NO_IMAGE, seen([]), seen([], command="fails"), "false success"),
        (NO_IMAGE, seen([], command="hangs"), seen([], command="fails"), "hangs"),
        (SOUND, seen([1, 1], is_settled=False), seen([1, 1]), "does not settle"),
        (SOUND, seen([1, 1], lowest=0), seen([1, 1], lowest=1), "during the step"),
        (SOUND, seen([1, 1], lowest=1), seen([1, 1], lowest=2), "during the step"),
        (PARTIAL, paused([1, 1]), paused([0, 1]), "more slots"),
        (
            PARTIAL,
            seen([1, 1], tasks=slots("rejected", "running")),
            paused([0], tasks=slots("rejected")),
            "more slots",
        ),
        (
            BROKEN_JOB,
            paused([], replicas=6, starts=[1] * 6, tasks=slots(*["failed"] * 6)),
            paused([], replicas=6, starts=[1] * 2, tasks=slots("failed", "failed")),
            "more slots",
        ),
        (
            release(Program.CRASHES, failure_action="rollback"),
            seen([0, 0], "rollback_completed", version=0, tasks=slots("failed", "failed")),
            seen([0, 0], "rollback_completed", version=0, tasks=slots("failed")),
            "more slots",
        ),
        (BROKEN_ONCE, paused([0], tasks=crashes(80)), paused([0], tasks=crashes(1)), "too often"),
        (BROKEN_ONCE, paused([], starts=[1] * 3), paused([], starts=[1]), "starts too often"),
        (BROKEN_ONCE, paused([], starts=[1] * 80), paused([], starts=[1] * 9), "starts too often"),
        (
            release(Program.CRASHES, max_attempts=1),
            paused([], starts=[1] * 5, seconds=60),
            paused([], starts=[1] * 4, seconds=60),
            "starts too often",
        ),
        (
            BROKEN,
            paused([], starts=[1] * 30, seconds=20),
            paused([], starts=[1] * 8, seconds=20),
            "starts too often",
        ),
        (SOUND, seen([1, 1], starts=[1] * 3), seen([1, 1], starts=[1, 1]), "starts too often"),
    ],
)
def test_no_rule_can_accept_a_worse_result(monkeypatch, history, ours, docker, harm):
    monkeypatch.setattr(verdict, "RULES", [Rule("anything", set(ASPECTS), lambda _: True)])
    assert harm in judge(history, ours, docker).objections[1]


def test_a_step_that_changes_nothing_must_start_nothing():
    history, done = then(SOUND, Action.UNCHANGED), seen([1, 1])
    assert "too often" in judge(history, seen([1, 1], starts=[1]), done, done).objections[2]


@pytest.mark.parametrize(
    ("history", "ours", "docker"),
    [
        (BROKEN, paused([], starts=[1] * 12, seconds=30), paused([], starts=[1] * 4, seconds=10)),
        (
            BROKEN_ONCE,
            paused([], starts=[1] * 9, seconds=60),
            paused([], starts=[1] * 3, seconds=20),
        ),
        (SOUND, seen([1, 1], lowest=2), seen([1, 1], lowest=0)),
        (
            PARTIAL,
            paused([1], tasks=slots("running", "rejected")),
            paused([1], tasks=slots("rejected")),
        ),
        (
            PARTIAL,
            paused([1], tasks=slots("rejected", "running")),
            paused([1], tasks=slots("running", "rejected")),
        ),
    ],
    ids=["longer step", "loop on both", "less downtime", "later failure", "other order"],
)
def test_a_different_course_need_not_be_worse(history, ours, docker):
    assert judge(history, ours, docker) == verdict.Verdict()


@pytest.mark.parametrize(
    "change",
    [{"state": "paused"}, {"state": "updating"}, {"state": ""}, {"replicas": 3}, {"version": 0}],
)
def test_a_difference_needs_a_rule(change):
    assert judge(SOUND, seen([1, 1], **change), seen([1, 1])).objections


KEPT = paused([0, 0], message=OLD)
ROLLED_BACK = seen([0, 0], "rollback_completed", version=0)
GAINS = {
    "old tasks keep serving": (NO_IMAGE, seen([0, 0], message=OLD), seen([]), START),
    "a begun slot gets the new version": (PARTIAL, seen([1, 1]), seen([0, 0], message=OLD), START),
    "no task is surplus": (SOUND, seen([1, 1]), seen([0, 1, 1]), START),
    "a job runs in all slots": (JOB, seen([], runs=[1, 1]), seen([], runs=[1]), START),
    "an update ends": (SOUND, seen([1, 1]), seen([0, 1], "updating", "hangs"), START),
    "an update outlasts a drain": (
        replace(SOUND, steps=(SOUND.steps[0], Step(Action.DRAIN, interrupts=SOUND.versions[1]))),
        seen([1], command="", replicas=1),
        replace(ROLLED_BACK, serving=[0], command="", replicas=1),
        START,
    ),
    "a rollback ends": (
        then(NO_IMAGE, Action.ROLLBACK),
        ROLLED_BACK,
        seen([0], "rollback_started", "hangs", version=0),
        KEPT,
    ),
    "a failed rollback is reported": (
        then(CRASH, Action.ROLLBACK),
        seen([], "rollback_paused", "fails", tasks=crashes(1)),
        seen([], "rollback_completed", "hangs", tasks=crashes(1)),
        START,
    ),
    "a repeated failure is reported": (
        then(NO_IMAGE, Action.UNCHANGED),
        KEPT,
        seen([], "", "hangs"),
        KEPT,
    ),
    "scaling hides no failure": (then(NO_IMAGE, Action.SCALE, replicas=2), KEPT, seen([]), KEPT),
}
"""A history, our result, Docker's, and the result of the previous step."""


@pytest.mark.parametrize("name", GAINS)
def test_a_plainly_better_result_needs_no_rule_but_the_reverse_fails(monkeypatch, name):
    monkeypatch.setattr(verdict, "RULES", [])
    history, ours, docker, before = GAINS[name]
    assert judge(history, ours, docker, before) == verdict.Verdict(rules={verdict.BETTER})
    assert judge(history, docker, ours, before).objections


@pytest.mark.parametrize(
    ("history", "ours", "docker"),
    [
        (PARTIAL, seen([1, 1]), paused([1, 1])),
        (NO_IMAGE, KEPT, seen([0, 0], "updating", "hangs")),
        (SOUND, seen([1, 1], "rollback_completed"), seen([1, 1], "updating")),
        (then(SOUND, Action.ROLLBACK), seen([1, 1], "rollback_completed"), paused([], version=0)),
    ],
    ids=["failure ignored", "gives up", "wrong state", "rollback ignored"],
)
def test_a_result_that_only_looks_better_needs_a_rule(history, ours, docker):
    (objection,) = judge(history, ours, docker).objections.values()
    assert "no rule" in objection


EXAMPLES = {
    "A rollback after a resumed update fails": (
        then(then(BROKEN, Action.UNCHANGED), Action.ROLLBACK),
        seen([0, 0], "rollback_completed", version=0),
        seen([0, 0], "rollback_completed"),
        paused([0]),
    ),
    "No node suits a global service": (
        history(mode="global", constraint=NO_NODE),
        seen([], "updating", "hangs", replicas=None, message=WITHOUT_NODE),
        seen([], "", "hangs", replicas=None),
    ),
    "A change itself replaces no task": (SOUND, seen([1, 1]), seen([1, 1], "")),
    "A service changes while its update lacks a node": (
        history(constraint=NO_NODE),
        seen([], "updating", "hangs", message="no suitable node"),
        seen([]),
    ),
    "An update that ignores failures is repeated": (
        History(0, Settings(failure_action="continue"), (*NO_IMAGE.steps, Step(Action.UNCHANGED))),
        seen([0, 0], message=OLD),
        seen([0, 0], "", "hangs"),
    ),
}
"""A history, our result, Docker's and perhaps that of the previous step, for each rule."""


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_a_rule_accepts_its_difference_but_not_the_reverse(rule):
    history, ours, docker, *before = EXAMPLES[rule.name]
    assert judge(history, ours, docker, *before) == verdict.Verdict(rules={rule.name})
    assert judge(history, docker, ours, *before).objections


def test_the_rules_are_exactly_the_documented_ones():
    assert sorted(rule.name for rule in RULES) == sorted(outcomes.documented("histories"))


DOWN, HALF, UP = paused([]), paused([0], message=ONE_OLD), KEPT


@pytest.mark.parametrize(
    ("ours", "docker"),
    [
        ([DOWN], [HALF] * 29 + [DOWN]),
        ([DOWN] * 5, [HALF] * 29 + [DOWN]),
        ([DOWN] * 5, [HALF] * 4 + [DOWN]),
        ([HALF] + [DOWN] * 4, [HALF] * 5),
        ([DOWN] * 5, [UP] + [HALF] * 4),
        ([DOWN] * 6 + [HALF] * 4, [HALF] * 10),
        ([DOWN, HALF], [HALF, HALF]),
    ],
)
def test_an_outage_fails_if_chance_does_not_explain_its_frequency(ours, docker):
    assert "fewer tasks serve" in judge_all(BROKEN, ours, docker).objections[1]


def test_different_faults_add_up():
    ours = [seen([1]), seen([1]), seen([1, 1, 1]), seen([1, 1], "paused"), seen([1, 1])]
    assert "4 of 5 runs" in judge_all(SOUND, ours, [seen([1, 1])] * 5).objections[1]


@pytest.mark.parametrize(("ours", "docker"), [(2, 1), (4, 1), (5, 2)])
def test_a_small_lead_passes_with_a_doubt(ours, docker):
    sides = ([DOWN] * outages + [HALF] * (5 - outages) for outages in (ours, docker))
    result = judge_all(BROKEN, *sides)
    assert not result.objections
    assert f"in {ours} of 5 runs; on Docker, in {docker} of 5" in result.doubts[1]


@pytest.mark.parametrize(
    ("outages", "runs", "passes", "missing"),
    [
        (3, 5, False, 5),
        (1, 15, False, 5),
        (verdict.ONE_SIDED, 15, False, 0),
        (verdict.ONE_SIDED, verdict.MAX_RUNS, False, 0),
        (verdict.ONE_SIDED - 1, verdict.MAX_RUNS, True, 0),
    ],
)
def test_more_runs_decide_about_a_harm_that_only_we_have(outages, runs, passes, missing):
    ours, docker = [DOWN] * outages + [HALF] * (runs - outages), [HALF] * runs
    result = judge_all(BROKEN, ours, docker)
    assert (not result.objections, bool(result.doubts)) == (passes, passes)
    sides = runs_of(BROKEN, ours), runs_of(BROKEN, docker)
    assert verdict.missing_runs(BROKEN, *sides) == (missing, missing)


@pytest.mark.parametrize("between", [Action.UNCHANGED, Action.DEPLOY_OTHER])
@pytest.mark.parametrize(("version", "passes"), [(0, False), (1, True)])
def test_no_rollback_undoes_a_working_release_that_docker_keeps(between, version, passes):
    steps = then(then(SOUND, between), Action.ROLLBACK)
    ours = seen([version] * 2, "rollback_completed", version=version)
    result = judge(steps, ours, seen([1, 1], "rollback_completed"), before=seen([1, 1]))
    assert list(result.objections) == ([] if passes else [3])


@pytest.mark.parametrize(
    ("program", "settings", "starts_on_docker", "passes"),
    [
        (Program.LISTENS_LATE, {}, 3, True),
        (Program.LISTENS_LATE, {}, 2, False),
        (Program.LISTENS_LATE, {"port": "ingress"}, 3, False),
        (Program.LISTENS_LATE, {"order": "stop-first"}, 3, False),
        (Program.SERVES, {}, 3, False),
    ],
)
def test_only_dockers_surplus_tasks_may_cover_a_late_listener(
    program, settings, starts_on_docker, passes
):
    steps = release(program, program, **{"order": "start-first"} | settings)
    ours = seen([1, 1], lowest=0, starts=[1, 1])
    result = judge(steps, ours, seen([1, 1], lowest=1, starts=[1] * starts_on_docker))
    assert list(result.objections) == ([] if passes else [1])


@pytest.mark.parametrize(
    ("action", "ours", "passes"),
    [
        ("rollback", seen([0, 0], "rollback_completed", version=0), True),
        ("rollback", seen([]), False),
        ("pause", paused([0], message=ONE_OLD), True),
        ("pause", seen([]), False),
        ("continue", seen([]), True),
    ],
)
def test_a_late_crash_must_stop_a_release_although_docker_completes_it(action, ours, passes):
    steps = release(Program.CRASHES_LATE, failure_action=action)
    assert list(judge(steps, ours, seen([])).objections) == ([] if passes else [1])


def test_equal_frequencies_leave_no_doubt():
    results = [DOWN, HALF, UP, HALF, DOWN]
    assert judge_all(BROKEN, results, results[::-1]) == verdict.Verdict()


def test_a_run_that_does_not_settle_is_no_reference():
    unsettled = replace(DOWN, is_settled=False)
    assert judge_all(BROKEN, [DOWN], [unsettled]).objections
    assert judge_all(BROKEN, [DOWN] * 5, [unsettled] * 5 + [HALF] * 5).objections


BROKEN_OFF = Observation(version=0, serving=[], breakdown="TimeoutError()")


@pytest.mark.parametrize("defect", [BROKEN_OFF, replace(HALF, is_settled=False)])
def test_one_defective_run_of_ours_fails(defect):
    assert judge_all(BROKEN, [HALF] * 4 + [defect], [HALF] * 4 + [defect]).objections


@pytest.mark.parametrize(
    ("ours", "docker", "missing"),
    [
        ([], [], (1, 1)),
        ([HALF], [HALF], (0, 0)),
        ([HALF], [DOWN], (0, 0)),
        ([DOWN], [HALF], (4, 4)),
        ([DOWN], [HALF] * 4 + [DOWN], (4, 0)),
        ([DOWN] * 5, [HALF] * 4 + [BROKEN_OFF], (0, 1)),
        ([DOWN] * 5, [HALF] * 5, (0, 0)),
        ([HALF], [BROKEN_OFF], (0, 1)),
        ([BROKEN_OFF], [HALF], (0, 0)),
    ],
)
def test_both_swarms_repeat_only_a_history_that_differs(ours, docker, missing):
    assert verdict.missing_runs(BROKEN, runs_of(BROKEN, ours), runs_of(BROKEN, docker)) == missing


@pytest.mark.parametrize(
    ("periods", "lowest"),
    [
        ([], 0),
        ([(0, 20), (19.9, inf)], 1),
        ([(0, 20), (20.1, inf)], 0),
        ([(0, 5), (6, inf)], 1),
        ([(0, 20), (0, 30), (21, inf), (31, inf)], 1),
    ],
)
def test_the_shortest_gap_during_a_step_counts(periods, lowest):
    assert lowest_overlap(periods, since=10) == lowest


def test_a_drain_takes_place_once_although_a_member_has_left():
    changes = []
    group = DrainGroup(changes.append, 3)

    def play():
        group.set_worker("drain")
        group.set_worker("active")

    with ThreadPoolExecutor() as pool:
        for member in [pool.submit(work) for work in (play, play, group.leave)]:
            member.result()
    assert changes == ["drain", "active"]


def test_the_default_seeds_draw_everything():
    histories = [generate(seed) for seed in range(300)]
    steps = [step for history in histories for step in history.steps]
    versions = [step.version for step in steps if step.version]
    assert {step.action for step in steps} == set(Action)
    assert {version.program for version in versions} == set(Program)
    assert {version.image for version in versions} == set(Image)
    interrupting = {step.action for step in steps if step.interrupts}
    assert interrupting >= {Action.RELEASE, Action.SCALE, Action.ROLLBACK, Action.DRAIN}


def test_the_first_hundred_seeds_give_faulty_releases_to_large_services():
    large = [h for h in map(generate, range(100)) if h.steps[0].replicas == MAX_REPLICAS]
    faulty = [h for h in large if not all(map(h.is_sound, h.versions))]
    assert {h.versions[0].program is Program.FINISHES for h in faulty} == {False, True}


def test_a_stored_run_is_reused_only_for_the_same_history(tmp_path):
    archive, run = Archive(tmp_path), [seen([1], tasks=[task("running")])]
    archive.add(generate(1), run)
    assert archive.runs(generate(1)) == [run]
    assert archive.runs(replace(generate(2), seed=1)) == []


def settles_at(history, tasks_at, state="completed", *, is_repaired=False):
    """Return the simulated second at which a service has settled, or None."""
    settling = Settling(history, (), is_repaired=is_repaired)
    for now in range(2 * CHANGE_TIMEOUT):
        status = Status(
            time=now, version=1, replicas=1, state=state, message="", tasks=tasks_at(now)
        )
        if settling.has_settled(status):
            return now
    return None


def test_a_slow_start_is_awaited():
    assert settles_at(SOUND, lambda now: [task("starting" if now < 90 else "running")]) == 92


def test_a_stuck_update_is_observed_in_the_end():
    assert settles_at(SOUND, lambda _: [task("running")], "updating") == CHANGE_TIMEOUT


def test_only_a_faulty_version_settles_while_it_keeps_failing():
    def attempts(now):
        return [task("rejected", now // 5)]

    assert settles_at(NO_IMAGE, attempts) == 7
    assert settles_at(SOUND, attempts) is None


def test_the_retry_after_a_repair_is_awaited():
    def tasks_at(now):
        return [task("rejected") if now < 60 else task("running", 1)]

    assert settles_at(history(image=Image.LATE), tasks_at, is_repaired=True) == 62
