"""The result of ``swarm deploy`` equals that of ``docker compose up``, or the plan says how not."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.projects import needs, startups
from support.projects.comparison import Comparison
from support.projects.generator import generate
from support.projects.regressions import REGRESSIONS, STARTUPS
from support.projects.sites import two_sites

pytestmark = [
    pytest.mark.lab,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1800),
]

SEEDS = range(50)
"""``make projects`` tries more."""
BLOCK = 25
AT_ONCE = 4


@pytest.fixture(scope="module")
def sites():
    with two_sites() as both:
        yield both


@pytest.fixture(scope="module")
def comparison(sites):
    return Comparison(*sites)


def compare(comparison, cases):
    """Run named cases, none of which may differ silently, and return their outcomes."""
    with ThreadPoolExecutor(AT_ONCE) as pool:
        outcomes = dict(zip(cases, pool.map(comparison.run, cases.values()), strict=True))
    failures = [f"{name}\n{outcome}" for name, outcome in outcomes.items() if outcome.silent]
    assert not failures, "\n\n".join(failures)
    return outcomes


def test_earlier_failures_stay_fixed(comparison):
    outcomes = compare(comparison, REGRESSIONS)
    assert not any(outcome.is_refused for outcome in outcomes.values())
    assert "variable TEMPLATE" in outcomes["placeholder"].named, "the probe sees no difference"


@pytest.mark.parametrize(
    "seeds",
    [SEEDS[n : n + BLOCK] for n in SEEDS[::BLOCK]],
    ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}",
)
def test_generated_projects_do_not_differ_silently(comparison, seeds):
    cases = {f"make projects SEEDS=1 FIRST={seed}": generate(seed) for seed in seeds}
    refused = [name for name, outcome in compare(comparison, cases).items() if outcome.is_refused]
    assert len(refused) <= len(seeds) // 10, "a refused project compares nothing"


def test_projects_that_once_did_not_start_come_up(sites):
    for site in sites:
        results = startups.start(site, STARTUPS)
        assert {name: result.problem for name, result in results.items() if result.problem} == {}


def test_generated_projects_come_up_as_under_compose(sites):
    command = "make projects ARGS=--only=startups SEEDS=1 FIRST={}"
    versions = {command.format(seed): needs.generate(seed) for seed in range(BLOCK)}
    verdicts = startups.compare(*sites, versions)
    faults = [f"{name}: {verdict}" for name, verdict in verdicts.items() if verdict.is_fault]
    assert not faults, "\n\n".join(faults)
    assert sum(verdict.swarm.was_rebooted for verdict in verdicts.values()) > len(versions) / 2
