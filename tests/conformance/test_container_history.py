"""Plays one short history of standalone containers on a Docker swarm and on Overswarm."""

from __future__ import annotations

import pytest

from conformance import swarms
from conformance.container_histories.generator import generate
from conformance.container_histories.model import ENGINE, WORKER, Action, Step
from conformance.container_histories.player import play
from conformance.container_histories.verdict import describe, judge

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(900)]

SEED = 345
"""It has a refused and a repeated connect, a link on a bridge, and a bridge named like an ID."""
EVENTS = (Step(Action.NETWORK_PRUNE, WORKER, ENGINE), Step(Action.RESTART_ENGINE, WORKER))


@pytest.mark.release
def test_a_short_history_has_the_same_results_as_on_docker():
    if not swarms.can_record():
        pytest.skip(swarms.NEEDS_ENGINES)
    history = generate(SEED, EVENTS)
    references = play([[history.on_docker()]])
    assert not references[SEED][-1].breakdown
    runs = play([[history]], references)
    verdict = judge(history, runs[SEED], references[SEED])
    assert not verdict.objections, describe(history, verdict)
