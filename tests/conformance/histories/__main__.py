"""Gives random services the same histories on Overswarm and on a Docker swarm, and compares."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import logging
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from support.lab.releases import PROJECT, Release

from conformance import swarms
from conformance.histories.archive import Archive
from conformance.histories.cluster import start_clusters
from conformance.histories.generator import generate
from conformance.histories.model import History
from conformance.histories.player import play_all
from conformance.histories.verdict import describe, judge

FOLDER = PROJECT / "build/histories"
PRODUCT = ("agent", "manager", "proto", "swarm", "swarmctl")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--seeds", type=int, default=300, help="number of histories")
    add("--first", type=int, default=0, help="seed of the first history")
    add("--only", type=int, nargs="+", metavar="SEED", help="take these seeds instead")
    add("--jobs", type=int, default=10, help="histories that run at once on each swarm")
    add("--tries", type=int, default=30, help="runs on Docker for a history that keeps differing")
    add("--commit", help="test this commit instead of the working tree")
    add("--judge", action="store_true", help="start no swarm, and judge only the stored runs")
    add("--verbose", action="store_true", help="also print the histories that pass")
    return parser.parse_args()


def _product_digest(commit: str | None) -> str:
    """Return a name for the product's code, which changes to tests and documents do not affect."""

    def git(*words: str) -> bytes:
        return subprocess.check_output(["git", *words, "--", *PRODUCT], cwd=PROJECT)

    content = git("ls-tree", commit or "HEAD")
    if not commit:
        content += git("diff", "HEAD")
        for name in git("ls-files", "--others", "--exclude-standard").decode().splitlines():
            content += (PROJECT / name).read_bytes()
    return hashlib.sha256(content).hexdigest()[:12]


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
    if not swarms.can_record():
        sys.exit(f"this needs Docker {swarms.ENGINE} on PATH: use make histories")
    with contextlib.ExitStack() as stack:
        if options.commit:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            stack.enter_context(Release.extract(options.commit, folder / "source").daemons())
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
    results: Counter[str] = Counter()
    rules: Counter[str] = Counter()
    for history in histories:
        runs, references = ours.runs(history), docker.runs(history)
        if not runs or not references:
            results["have not run on both"] += 1
            continue
        verdict = judge(history, runs[0], references)
        if verdict.objections or verbose:
            print(describe(history, runs[0], references, verdict), end="\n\n")
        if verdict.objections:
            results["FAIL"] += 1
        else:
            results["pass"] += 1
            rules.update(verdict.rules or ["(no difference)"])
    for rule, count in rules.most_common():
        print(f"{count:5} {rule}")
    totals = ", ".join(f"{count} {result}" for result, count in results.most_common())
    print(f"Of {len(histories)} histories, {totals}.")
    return results["pass"] == len(histories)


def main() -> int:
    options = _parse_arguments()
    logging.basicConfig(format="%(message)s", level=logging.INFO)
    seeds = options.only or range(options.first, options.first + options.seeds)
    histories = list(map(generate, seeds))
    ours = Archive(FOLDER / _product_digest(options.commit))
    docker = Archive(FOLDER / "docker")
    if not options.judge:
        _play(histories, ours, docker, options)
    return 0 if _report(histories, ours, docker, verbose=options.verbose) else 1


if __name__ == "__main__":
    sys.exit(main())
