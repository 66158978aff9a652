"""Gives random services the same histories on Overswarm and on a Docker swarm, and compares."""

from __future__ import annotations

import argparse
import contextlib
import logging
import sys
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait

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
from conformance.histories.verdict import describe, judge, summarize

FOLDER = PROJECT / "build/histories"


def _parse_arguments() -> argparse.Namespace:
    parser = create_parser(__doc__, seeds=300)
    add = parser.add_argument
    add("--jobs", type=int, default=10, help="histories that run at once on each swarm")
    add("--tries", type=int, default=30, help="runs on Docker for a history that keeps differing")
    return parser.parse_args()


def _play(
    histories: Sequence[History], ours: Archive, docker: Archive, options: argparse.Namespace
) -> None:
    """Play each history once on Overswarm, and on Docker until it passes or has no tries left."""
    tries: Counter[History] = Counter({history: len(docker.runs(history)) for history in histories})

    def needs_docker(history: History) -> bool:
        if tries[history] >= options.tries:
            return False
        runs, references = ours.runs(history), docker.runs(history)
        return not references or bool(runs and judge(history, runs[0], references).objections)

    new = [history for history in histories if not ours.runs(history)]
    if not new and not any(map(needs_docker, histories)):
        return
    with contextlib.ExitStack() as stack:
        stack.enter_context(programs_under_test(options.commit))
        our_swarm, docker_swarm = stack.enter_context(start_clusters())
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(our_swarm.interrupt)
        playing = pool.submit(play_all, our_swarm, new, options.jobs, ours)
        while not playing.done() or any(map(needs_docker, histories)):
            wait([playing], timeout=10)
            batch = list(filter(needs_docker, histories))
            tries.update(batch)
            play_all(docker_swarm, batch, options.jobs, docker)
        playing.result()


def _report(histories: Sequence[History], ours: Archive, docker: Archive, *, verbose: bool) -> bool:
    """Print the verdicts, and return whether all histories have passed."""
    verdicts = []
    for history in histories:
        runs, references = ours.runs(history), docker.runs(history)
        if runs and references:
            verdict = judge(history, runs[0], references)
            verdicts.append(verdict)
            if verdict.objections or verbose:
                print(describe(history, runs[0], references, verdict), end="\n\n")
    summary, have_passed = summarize(verdicts, len(histories))
    print(summary)
    return have_passed


def main() -> int:
    options = _parse_arguments()
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    histories = list(map(generate, chosen_seeds(options)))
    ours = Archive(FOLDER / product_digest(options.commit))
    docker = Archive(FOLDER / "docker")
    if not options.judge:
        _play(histories, ours, docker, options)
    return 0 if _report(histories, ours, docker, verbose=options.verbose) else 1


if __name__ == "__main__":
    sys.exit(main())
