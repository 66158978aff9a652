"""Users see the same on Overswarm as on Docker, or better, unless the manual lists a loss.

With ``RECORD``, records what they see instead.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
from support.lab.releases import Release

from conformance import outcomes, recording, swarms
from conformance.scenario import load, load_all

TRAEFIK_FAULT = "30a853f2"
"""Release 0.5.0, on which Traefik keeps sending requests to a dead node."""

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.timeout(swarms.SCENARIO_SECONDS + 120 + (2400 if recording.ON_DOCKER else 0)),
]


@pytest.fixture(autouse=True)
def current_engines():
    if recording.RECORD:
        assert swarms.can_record(), swarms.NEEDS_ENGINES
    if not swarms.has_current_engines():
        pytest.skip(swarms.NEEDS_ENGINES)


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(
            each, id=each.path.stem, marks=pytest.mark.release if each.has("release") else ()
        )
        for each in load_all(outcomes.FOLDER)
    ],
)
def test_outcome(scenario, tmp_path):
    if recording.ON_DOCKER and scenario.has("ipvs") and not Path("/proc/net/ip_vs").exists():
        from conformance import emulated

        results = emulated.record(scenario, tmp_path)
    else:
        with swarms.hosts(scenario.hosts, docker=recording.ON_DOCKER) as hosts:
            results = hosts.play(scenario, tmp_path, recording=bool(recording.RECORD))
    if recording.RECORD:
        recording.save(scenario, results)
    if not recording.ON_DOCKER and (found := objections(results)):
        notes = (tmp_path / "notes").read_text()[-4000:]
        pytest.fail("\n\n".join(["- expected, + Overswarm", *found, notes]), pytrace=False)


@pytest.mark.release
def test_traefik_is_seen_to_use_a_dead_node_of_release_0_5(tmp_path):
    scenario = load(outcomes.FOLDER / "dead_host.txt")
    last = [step.command for step in scenario.steps].index("users")
    scenario = dataclasses.replace(scenario, steps=scenario.steps[: last + 1])
    release = Release.extract(TRAEFIK_FAULT, tmp_path / "release")
    with release.daemons(), swarms.hosts(scenario.hosts, docker=False) as hosts:
        (found,) = objections(hosts.play(scenario, tmp_path))
    assert found.startswith("worse than on Docker: global through Traefik: some fail\n")


def objections(results):
    losses = outcomes.documented("worse-outcomes")
    return [
        f"{objection}\n{step.difference(output)}"
        for step, output in results
        if (objection := outcomes.objection(step, output, losses))
    ]
