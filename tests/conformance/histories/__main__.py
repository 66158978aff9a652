"""Gives random services the same histories on Overswarm and on a Docker swarm, and compares."""

from __future__ import annotations

import argparse
import contextlib
import logging
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from support.lab.releases import PROJECT

from conformance.histories.archive import Archive
from conformance.histories.cluster import start_clusters
from conformance.histories.generator import generate
from conformance.histories.model import History
from conformance.histories.options import (
    chosen_seeds,
    create_parser,
    product_digest,
    programs_under_test,
)
from conformance.histories.player import play_all
from conformance.histories.report import describe
from conformance.histories.verdict import MAX_RUNS, RUNS, judge, missing_runs, summarize

FOLDER = PROJECT / "build/service-histories"
ROUNDS = 1 + MAX_RUNS // RUNS + 2
"""Rounds of play: the first runs, the repetitions, and substitutes for Docker's unusable runs."""


def _parse_arguments() -> argparse.Namespace:
    parser = create_parser(__doc__, seeds=300)
    add = parser.add_argument
    add("--jobs", type=int, default=12, help="histories that run at once on each swarm")
    add("--runs", type=int, default=RUNS, help="runs on each swarm for a history that differs")
    options = parser.parse_args()
    if options.runs < RUNS:
        parser.error(f"--runs must be at least {RUNS}")
    return options


def _next_round(
    histories: Sequence[History], ours: Archive, docker: Archive, runs: int
) -> tuple[list[History], list[History]]:
    """Return the histories to play on Overswarm and on Docker, once for each missing run."""
    for_us, for_docker = [], []
    for history in histories:
        on_ours, on_docker = missing_runs(history, ours.runs(history), docker.runs(history), runs)
        for_us += [history] * on_ours
        for_docker += [history] * on_docker
    return for_us, for_docker


def _play(
    histories: Sequence[History], ours: Archive, docker: Archive, options: argparse.Namespace
) -> None:
    """Play each history once on both swarms, and then repeat those that differ."""
    if not any(_next_round(histories, ours, docker, options.runs)):
        return
    with contextlib.ExitStack() as stack:
        stack.enter_context(programs_under_test(options.commit))
        our_swarm, docker_swarm = stack.enter_context(start_clusters())
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(our_swarm.interrupt)
        for _ in range(ROUNDS):
            for_us, for_docker = _next_round(histories, ours, docker, options.runs)
            playing = pool.submit(play_all, our_swarm, for_us, options.jobs, ours)
            play_all(docker_swarm, for_docker, options.jobs, docker)
            playing.result()


def _report(histories: Sequence[History], ours: Archive, docker: Archive, *, verbose: bool) -> bool:
    """Print the verdicts, and return whether all histories have passed."""
    verdicts = []
    for history in histories:
        runs, references = ours.runs(history), docker.runs(history)
        if runs and references:
            first, *repetitions = runs
            verdict = judge(history, first, references, repetitions)
            verdicts.append(verdict)
            if verdict.objections or verdict.doubts or verbose:
                print(describe(history, runs, references, verdict), end="\n\n")
    summary, have_passed = summarize(verdicts, len(histories))
    print(summary)
    return have_passed


def main() -> int:
    options = _parse_arguments()
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%X", level=logging.INFO)
    histories = list(map(generate, chosen_seeds(options)))
    ours = Archive(FOLDER / product_digest(options.commit))
    docker = Archive(FOLDER / "docker")
    if not options.judge:
        _play(histories, ours, docker, options)
    return 0 if _report(histories, ours, docker, verbose=options.verbose) else 1


if __name__ == "__main__":
    sys.exit(main())
