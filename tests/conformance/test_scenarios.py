"""Replays each scenario on Overswarm and compares it with Docker's recorded output.

With ``RECORD``, records that output instead.
"""

from __future__ import annotations

import pytest

from conformance import recording, swarms
from conformance.recording import ON_DOCKER, RECORD
from conformance.scenario import load_all

SCENARIOS = load_all()

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.timeout(swarms.SCENARIO_SECONDS + 120),
]


def marks_of(scenario):
    if scenario.has("fast"):
        return ()
    return pytest.mark.release if scenario.has("release") else pytest.mark.long


@pytest.fixture(scope="module")
def hosts(request):
    """As many hosts as the selected scenarios need."""
    items = [item for item in request.session.items if item.path == request.path]
    scenarios = [item.callspec.params["scenario"] for item in items]
    if RECORD:
        assert swarms.can_record(), swarms.NEEDS_ENGINES
    usable = swarms.has_current_engines()
    count = max((each.hosts for each in scenarios if usable or each.has("fast")), default=1)
    with swarms.hosts(count, docker=ON_DOCKER) as hosts:
        yield hosts


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(each, id=each.path.stem, marks=marks_of(each))
        for each in SCENARIOS
        if not each.has("remapped")
    ],
)
def test_scenario(hosts, scenario, tmp_path):
    if not scenario.has("fast") and not swarms.has_current_engines():
        pytest.skip(swarms.NEEDS_ENGINES)
    compare(hosts, scenario, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    "scenario", [each for each in SCENARIOS if each.has("remapped")], ids=lambda one: one.path.stem
)
def test_scenario_with_remapped_users(scenario, tmp_path):
    if RECORD:
        assert swarms.can_record(), swarms.NEEDS_ENGINES
    if not swarms.has_current_engines():
        pytest.skip(swarms.NEEDS_ENGINES)
    with swarms.hosts(1, docker=ON_DOCKER, remapped=True) as hosts:
        compare(hosts, scenario, tmp_path)


def compare(hosts, scenario, tmp_path):
    results = hosts.play(scenario, tmp_path)
    if RECORD:
        recording.save(scenario, results)
    if ON_DOCKER:
        return
    differences = [step.difference(output) for step, output in results if not step.matches(output)]
    if differences:
        pytest.fail("\n\n".join(["- expected, + Overswarm", *differences]), pytrace=False)
