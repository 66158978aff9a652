"""What a silent engine means for a task, as a table."""

from dataclasses import replace

import pytest
from support.managers.scheduling.services import Revision, make_spec

from agent.tasks.silence import Action, Holdup, Outage, Progress, Standing, decide
from agent.tasks.timing import MISSED_EXIT_SECONDS, PATIENCE
from swarm.model import Task, TaskReason, TaskState, TaskStatus, Version

UNSTARTED, RUNNING, EXITED, MISSING = Progress
WAIT = Action.WAIT, TaskReason.NONE
WITHDRAW = Action.WITHDRAW, TaskReason.EXITED_UNATTENDED
LOST = Action.GIVE_UP, TaskReason.NONE
REPLACE = Action.GIVE_UP, TaskReason.EXITED_UNATTENDED
FAIL = Action.GIVE_UP, TaskReason.RUN_FAILED
HOUR = 3600
RUN = frozenset({"endpoint of the ended run"})


def standing(state=TaskState.RUNNING, *, policy=None, task=None, **facts):
    spec = make_spec("web", revision=Revision(**policy or {})).task
    flags = "is_unwanted", "is_stopping", "is_unhealthy", "is_stray", "is_late_start_harmless"
    defaults = dict.fromkeys(flags, False)
    return Standing(
        task=Task(spec=spec, status=TaskStatus(state=state), **task or {}),
        state=state,
        **defaults | {"has_managers": True, "patience": PATIENCE} | facts,
    )


TASKS = {
    "server": standing(),
    "starting": standing(TaskState.STARTING),
    "prepared": standing(TaskState.READY),
    "job": standing(task={"job_iteration": Version(index=1)}),
    "on-failure": standing(policy={"condition": "on_failure"}),
    "never restarted": standing(policy={"condition": "none"}),
    "max_attempts": standing(policy={"attempts": 3}),
    "monitored": standing(task={"is_monitored": True}),
    "unwanted": standing(is_unwanted=True),
    "unwanted job": standing(is_unwanted=True, task={"job_iteration": Version(index=1)}),
    "unwanted, harmless": standing(is_unwanted=True, is_late_start_harmless=True),
    "unhealthy": standing(is_stopping=True, is_unhealthy=True),
    "unhealthy, unwanted": standing(is_unwanted=True, is_unhealthy=True),
    "abandoned": standing(is_stopping=True),
    "stray": standing(is_stray=True, is_late_start_harmless=True),
    "without managers": standing(has_managers=False),
}
NEED_THEIR_CODE = ("starting", "job", "on-failure", "never restarted", "max_attempts", "monitored")


def busy(progress, seconds):
    return Holdup(
        progress=progress, endpoints=RUN, cause="busy", is_exit_missed=False, seconds=seconds
    )


def missed(seconds):
    return replace(busy(EXITED, seconds), is_exit_missed=True)


def down(progress, **facts):
    defaults = dict.fromkeys(("is_long", "is_first_start", "keeps_exit_code"), False)
    return Outage(progress=progress, endpoints=RUN, seconds=15, **defaults | facts)


TABLE = [
    ("server", busy(RUNNING, HOUR), WAIT),
    ("starting", busy(UNSTARTED, HOUR), WAIT),
    ("server", busy(EXITED, PATIENCE - 1), WITHDRAW),
    ("server", busy(EXITED, PATIENCE), REPLACE),
    ("server", busy(MISSING, PATIENCE), REPLACE),
    *((name, busy(EXITED, HOUR), WITHDRAW) for name in NEED_THEIR_CODE),
    ("unwanted", busy(RUNNING, PATIENCE - 1), WAIT),
    ("unwanted", busy(RUNNING, PATIENCE), LOST),
    ("unwanted job", busy(EXITED, PATIENCE), LOST),
    ("abandoned", busy(RUNNING, PATIENCE), LOST),
    ("unhealthy", busy(RUNNING, PATIENCE - 1), WAIT),
    ("unhealthy", busy(RUNNING, PATIENCE), (Action.GIVE_UP, TaskReason.UNHEALTHY)),
    ("unhealthy, unwanted", busy(RUNNING, PATIENCE), LOST),
    ("stray", busy(RUNNING, 0), LOST),
    ("stray", busy(EXITED, 0), LOST),
    ("stray", busy(UNSTARTED, HOUR), WAIT),
    ("unwanted", busy(UNSTARTED, HOUR), WAIT),
    ("unwanted, harmless", busy(UNSTARTED, PATIENCE), LOST),
    ("server", missed(PATIENCE), REPLACE),
    ("on-failure", missed(MISSED_EXIT_SECONDS - 1), WITHDRAW),
    ("on-failure", missed(MISSED_EXIT_SECONDS), REPLACE),
    ("monitored", missed(MISSED_EXIT_SECONDS), FAIL),
    ("job", missed(HOUR), WITHDRAW),
    ("server", down(RUNNING, is_long=True), WAIT),
    ("unhealthy", down(RUNNING, is_long=True), WAIT),
    ("unwanted", down(RUNNING), WAIT),
    ("unwanted", down(RUNNING, is_long=True), LOST),
    ("server", down(EXITED, keeps_exit_code=True), LOST),
    ("job", down(EXITED), LOST),
    *(
        (name, down(EXITED, is_long=True, keeps_exit_code=True), WITHDRAW)
        for name in NEED_THEIR_CODE
    ),
    ("unwanted job", down(EXITED, is_long=True, keeps_exit_code=True), LOST),
    ("server", down(MISSING), WAIT),
    ("server", down(MISSING, is_long=True), LOST),
    ("without managers", down(MISSING, is_long=True), WAIT),
    ("prepared", down(MISSING, is_long=True), LOST),
    ("prepared", down(MISSING, is_long=True, is_first_start=True), WAIT),
    ("server", down(MISSING, is_long=True, is_first_start=True), LOST),
]


@pytest.mark.parametrize(("name", "silence", "expected"), TABLE)
def test_the_decision(name, silence, expected):
    decision = decide(TASKS[name], silence)
    assert (decision.action, decision.reason) == expected
    assert decision.endpoints == (RUN if expected == WITHDRAW else frozenset())


@pytest.mark.parametrize(
    ("name", "silence", "text"),
    [
        ("server", busy(RUNNING, 0), ""),
        ("starting", busy(UNSTARTED, 0), "busy"),
        ("unwanted", busy(RUNNING, 0), "busy"),
        ("server", busy(EXITED, 0), "waiting for its exit code: busy"),
        ("server", down(MISSING, is_long=True), "the container engine did not answer for 15 s"),
    ],
)
def test_the_status_names_only_a_silence_that_delays_the_task(name, silence, text):
    assert decide(TASKS[name], silence).text == text
