"""Compares swarm deploy with docker compose up on generated projects."""

from __future__ import annotations

import argparse
import json
import pprint
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.lab.labs import ForkingLab
from support.projects import needs, startups
from support.projects.comparison import PATIENCE, Comparison, InvalidCaseError, Outcome
from support.projects.generator import generate
from support.projects.model import Case
from support.projects.shrinking import shrink
from support.projects.sites import Site, two_sites

_KINDS = ("settings", "startups")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--seeds", type=int, default=200, help="number of projects")
    add("--first", type=int, default=0, help="seed of the first project")
    add("--only", choices=_KINDS, help="test only what the settings do, or how services start")
    add("--jobs", type=int, default=4, help="comparisons of settings that run at once")
    add("--patience", type=float, default=PATIENCE, help="seconds for which a difference must last")
    add("--minutes", type=float, default=float("inf"), help="start no project after this time")
    add("--results", type=Path, help="append the results here, and skip seeds that have passed")
    add("--no-shrink", action="store_true", help="do not reduce failures to small projects")
    return parser.parse_args()


def _record(results: Path | None, entry: dict[str, object]) -> None:
    if results:
        with results.open("a") as file:
            print(json.dumps(entry), file=file)


def _passed(results: Path | None, kind: str) -> set[int]:
    lines = results.read_text().splitlines() if results and results.exists() else []
    entries = [entry for entry in map(json.loads, lines) if entry.get("kind", "settings") == kind]
    return {entry["seed"] for entry in entries if not entry["silent"]}


def _shrunk(comparison: Comparison, case: Case, outcome: Outcome) -> Case:
    def fails(candidate: Case) -> bool:
        try:
            return outcome.silent[0] in comparison.run(candidate).silent
        except InvalidCaseError:
            return False

    return shrink(case[: len(outcome.plans)], fails)


def _try_seed(comparison: Comparison, seed: int, options: argparse.Namespace) -> bool:
    case = generate(seed)
    try:
        outcome = comparison.run(case)
    except InvalidCaseError as error:
        print(f"seed {seed}: Compose cannot run the project:\n{error}", flush=True)
        return False
    entry = {
        "seed": seed,
        "refused": outcome.is_refused,
        "named": sorted(outcome.named),
        "silent": list(map(str, outcome.silent)),
    }
    _record(options.results, entry)
    if not outcome.silent:
        verdict = f"refused\n{outcome}" if outcome.is_refused else "passed"
        print(f"seed {seed}: {verdict}", flush=True)
        return True
    print(f"seed {seed}: FAILED\n{outcome}", flush=True)
    if not options.no_shrink:
        small = pprint.pformat(_shrunk(comparison, case, outcome), sort_dicts=False)
        print(f"seed {seed}: add this to regressions.py:\n{small}", flush=True)
    return False


def _compare_settings(
    sites: tuple[Site, Site], seeds: list[int], options: argparse.Namespace, deadline: float
) -> int:
    """Return how many seeds pass."""
    comparison = Comparison(*sites, options.patience)

    def passes(seed: int) -> bool:
        return time.monotonic() < deadline and _try_seed(comparison, seed, options)

    with ThreadPoolExecutor(options.jobs) as pool:
        return sum(pool.map(passes, seeds))


def _compare_startups(
    sites: tuple[Site, Site], seeds: list[int], options: argparse.Namespace, deadline: float
) -> int:
    """Return how many seeds pass."""
    passed = 0
    for first in range(0, len(seeds), startups.BATCH):
        if time.monotonic() >= deadline:
            break
        versions = {str(seed): needs.generate(seed) for seed in seeds[first:][: startups.BATCH]}
        for seed, verdict in startups.compare(*sites, versions).items():
            print(f"start-up seed {seed}: {verdict}", flush=True)
            silent = [verdict.swarm.problem] if verdict.is_fault else []
            _record(options.results, {"kind": "startups", "seed": int(seed), "silent": silent})
            if verdict.is_fault:
                pprint.pp(versions[seed]["services"])
            passed += not verdict.is_fault
    return passed


def main() -> int:
    options = _parse_arguments()
    ForkingLab.forks_daemons = True
    deadline = time.monotonic() + 60 * options.minutes
    wanted = set(range(options.first, options.first + options.seeds))
    remaining = {}
    with two_sites() as sites:
        for kind, compare in zip(_KINDS, (_compare_settings, _compare_startups), strict=True):
            if options.only in {None, kind}:
                seeds = sorted(wanted - _passed(options.results, kind))
                remaining[kind] = len(seeds) - compare(sites, seeds, options, deadline)
    for kind, count in remaining.items():
        print(f"{kind}: {options.seeds - count} of {options.seeds} seeds have passed")
    return 1 if any(remaining.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
