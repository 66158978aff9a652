"""The rules for comparing outcomes, and the ties between the scenarios and the manual."""

from __future__ import annotations

import os
import subprocess

import pytest

from conformance import outcomes
from conformance.scenario import MAX_HOSTS, Step, load, load_all

STEPS = [step for scenario in load_all(outcomes.FOLDER) for step in scenario.steps]
FAILURES = outcomes.DIFFERENCES.parents[1] / "operations/failures.md"


def objection(output, *, docker, topic="", listed=()):
    step = Step([], "users", docker=docker, topic=topic, overswarm=list(listed))
    return outcomes.objection(step, output, losses={"Loss"})


@pytest.mark.parametrize("scale", outcomes.SCALES)
def test_an_outcome_may_be_the_same_or_better_but_not_worse(scale):
    best, middle, *_, worst = (f"web: {grade}" for grade in scale)
    assert not objection([best], docker=[middle])
    assert not objection([middle], docker=[middle])
    assert objection([worst], docker=[middle]) == f"worse than on Docker: {worst}"


@pytest.mark.parametrize(
    ("works", "recording", "grade"),
    [
        ("SECONDS >= 5", "", "back within 20 s"),
        ("SECONDS >= 55", "", "back within 120 s"),
        ("SECONDS >= 20", "", "back within 20 s"),
        ("SECONDS >= 20", "1", "back within 45 s"),
        ("SECONDS < 3 || SECONDS >= 30", "", "back within 45 s"),
        ("SECONDS % 2", "", "not back"),
    ],
)
def test_an_outage_is_graded_by_its_length(works, recording, grade):
    """Each attempt takes a second on a simulated clock; ``unset`` detaches the real one."""
    script = f"""
        . {outcomes.FOLDER.parent}/users.sh
        unset SECONDS; SECONDS=0
        sleep() {{ :; }}
        limited() {{ ((++SECONDS, {works})); }}
        outage web
    """
    limits = " ".join(map(str, outcomes.OUTAGE_LIMITS))
    variables = {**os.environ, "NOTES": os.devnull, "RECORDING": recording, "OUTAGE_LIMITS": limits}
    output = subprocess.check_output(["bash", "-c", script], env=variables, text=True)
    assert output == f"web: {grade}\n"
    assert grade in outcomes.SCALES[-1]


@pytest.mark.parametrize(
    ("directives", "error"),
    [
        (f"@hosts {MAX_HOSTS + 1}", f"1 to {MAX_HOSTS} hosts"),
        ("@managers 2", "@managers must"),
        ("@hosts 2\n@leader WORKER1", "@leader must"),
        ("@hosts 2\n@leader MANAGER2", "@leader must"),
    ],
)
def test_an_impossible_swarm_is_refused(tmp_path, directives, error):
    (tmp_path / "scenario.txt").write_text(f"{directives}\n$ true\n")
    with pytest.raises(ValueError, match=error):
        load(tmp_path / "scenario.txt")


def test_a_better_outcome_does_not_make_up_for_a_worse_one():
    found = objection(["a: survives", "b: ends"], docker=["a: hangs", "b: survives"])
    assert found == "worse than on Docker: b: ends"


@pytest.mark.parametrize(
    "output", [[], ["b: survives"], ["a: succeeds"], ["a: ends", "[exit 1]"], ["gave up: Ready"]]
)
def test_other_output_must_be_equal(output):
    assert objection(output, docker=["a: ends"]) == "the output differs"


def test_a_loss_must_happen_as_listed():
    loss = {"docker": ["a: survives"], "topic": "Loss", "listed": ["a: ends"]}
    assert not objection(["a: ends"], **loss)
    assert "worse than listed" in objection(["a: hangs"], **loss)
    assert "no longer happens" in objection(["a: survives"], **loss)


def test_a_listed_gain_must_be_kept():
    gain = {"docker": ["a: hangs"], "topic": "Gain", "listed": ["a: ends"]}
    assert not objection(["a: survives"], **gain)
    assert "worse than listed" in objection(["a: hangs"], **gain)


def test_the_losses_are_exactly_the_documented_ones():
    worse = [step for step in STEPS if outcomes.worse_lines(step.overswarm, step.docker)]
    losses = outcomes.documented("worse-outcomes")
    assert {step.topic for step in worse} == losses
    assert worse == [step for step in STEPS if step.topic in losses]


def test_the_other_differences_are_documented():
    topics = {step.topic for step in STEPS if step.topic}
    assert topics <= set(outcomes.first_column(outcomes.all_differences()))
    assert topics >= outcomes.documented("better-outcomes")
    assert not [step.command for step in STEPS if step.topic and step.overswarm == step.docker]


def test_every_documented_failure_has_a_scenario():
    rows = outcomes.first_column(FAILURES.read_text().partition("\n## ")[0])
    assert {row for step in STEPS for row in step.rows} == set(rows)


@pytest.mark.parametrize("scenario", load_all(outcomes.FOLDER), ids=lambda each: each.path.stem)
def test_a_scenario_has_been_recorded_completely(scenario):
    lines = [line for step in scenario.steps for line in (*step.docker, *step.overswarm)]
    assert [line for line in lines if line.rpartition(": ")[2] in {"succeeds", "all succeed"}]
    assert not [line for line in lines if line.startswith(("gave up:", "not run:", "[exit"))]
