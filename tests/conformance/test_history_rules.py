"""What random histories draw, when they observe, and which results they accept."""

from __future__ import annotations

from dataclasses import replace

import pytest

from conformance import outcomes
from conformance.histories import verdict
from conformance.histories.archive import Archive
from conformance.histories.cluster import Status
from conformance.histories.comparison import ASPECTS, WITHOUT_TASK
from conformance.histories.generator import generate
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


def seen(serving, state="completed", command="succeeds", **fields):
    fields = {"version": 1, "replicas": 2} | fields
    return Observation(serving=serving, state=state, command=command, **fields)


def judge(history, ours, *docker):
    """Judge the last step of a history whose other steps had no difference."""
    start = [seen([0, 0], version=0)] * (len(history.steps) - 1)
    return verdict.judge(history, [*start, ours], [[*start, last] for last in docker])


def task(state, number=0, version=1, desired="running"):
    return Task(
        id=str(number), slot="1", node="worker", version=version, state=state, desired=desired
    )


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
    ],
)
def test_no_rule_can_accept_a_worse_result(monkeypatch, history, ours, docker, harm):
    monkeypatch.setattr(verdict, "RULES", [Rule("anything", set(ASPECTS), lambda _: True)])
    assert harm in judge(history, ours, docker).objections[1]


@pytest.mark.parametrize(
    "change",
    [{"state": "paused"}, {"state": "updating"}, {"state": ""}, {"replicas": 3}, {"version": 0}],
)
def test_a_difference_needs_a_rule(change):
    assert judge(SOUND, seen([1, 1], **change), seen([1, 1])).objections


EXAMPLES = {
    "A new version cannot start, or ends at once": (NO_IMAGE, seen([0, 0], message=OLD), seen([])),
    "An image is missing on one node, or for a while": (
        history(image=Image.MANAGER_ONLY),
        seen([1, 1]),
        seen([0, 0], message=OLD),
    ),
    "A `start-first` task is retried": (
        replace(SOUND, settings=Settings(order="start-first")),
        seen([1, 1]),
        seen([0, 1, 1]),
    ),
    "A short job is started with an update": (JOB, seen([], runs=[1, 1]), seen([], runs=[1])),
    "No node suits a global service": (
        history(mode="global", constraint=NO_NODE),
        seen([], replicas=None, message=WITHOUT_TASK),
        seen([], "", "hangs", replicas=None),
    ),
    "A change itself replaces no task": (SOUND, seen([1, 1]), seen([1, 1], "")),
    "A service changes while its update lacks a node": (
        history(constraint=NO_NODE),
        seen([], "updating", "hangs", message="no suitable node"),
        seen([]),
    ),
    "A service is scaled after a failed update": (
        replace(NO_IMAGE, steps=(*NO_IMAGE.steps, Step(Action.SCALE, replicas=2))),
        seen([0, 0], "paused", "fails", message=OLD),
        seen([0, 0]),
    ),
    "An update that ignores failures is repeated": (
        History(0, Settings(failure_action="continue"), (*NO_IMAGE.steps, Step(Action.UNCHANGED))),
        seen([0, 0], message=OLD),
        seen([0, 0], "", "hangs"),
    ),
    "A node is drained during an update": (
        replace(SOUND, steps=(SOUND.steps[0], Step(Action.DRAIN, interrupts=SOUND.versions[1]))),
        seen([1, 1]),
        seen([0, 0], "rollback_completed", version=0),
    ),
    "A `start-first` update lacks host ports": (
        replace(SOUND, settings=Settings(order="start-first", port="host")),
        seen([1, 1]),
        seen([0, 1], "updating", "hangs"),
    ),
    "A rollback has restored all replicas": (
        SOUND,
        seen([1, 1], "rollback_completed"),
        seen([1, 1], "rollback_started"),
    ),
}
"""A history, our result and Docker's, for each rule."""


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_a_rule_accepts_its_difference_but_not_the_reverse(rule):
    history, ours, docker = EXAMPLES[rule.name]
    assert judge(history, ours, docker) == verdict.Verdict(rules={rule.name})
    assert judge(history, docker, ours).objections


def test_the_rules_are_exactly_the_documented_ones():
    assert [rule.name for rule in RULES] == outcomes.documented("Results of updates")


def test_any_of_dockers_runs_may_match():
    assert judge(SOUND, seen([1]), seen([1, 1]), seen([1])) == verdict.Verdict()


def test_the_default_seeds_draw_everything():
    histories = [generate(seed) for seed in range(300)]
    steps = [step for history in histories for step in history.steps]
    versions = [step.version for step in steps if step.version]
    assert {step.action for step in steps} == set(Action)
    assert {version.program for version in versions} == set(Program)
    assert {version.image for version in versions} == set(Image)
    interrupting = {step.action for step in steps if step.interrupts}
    assert interrupting >= {Action.RELEASE, Action.SCALE, Action.ROLLBACK, Action.DRAIN}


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
