"""Writes the output of a run into its scenario, if ``RECORD`` is set."""

from __future__ import annotations

import os

from conformance.scenario import Scenario, Step

RECORD = os.environ.get("RECORD", "")
ON_DOCKER = RECORD not in {"", "overswarm"}


def save(scenario: Scenario, results: list[tuple[Step, list[str]]]) -> None:
    """Save Docker's output, or with ``RECORD=overswarm`` ours for the steps that have a topic."""
    for step, output in results:
        if ON_DOCKER:
            step.docker = output
        elif step.topic:
            step.overswarm = output
    scenario.save()
    broken = [
        step.command
        for step, output in results
        if any(line.startswith(("gave up:", "not run:")) for line in output)
    ]
    assert not (ON_DOCKER and broken), f"these commands do not work on Docker: {broken}"
