"""Gives standalone containers the same histories on Overswarm and on Docker, and compares."""

from __future__ import annotations

import itertools
import logging
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence

from support.lab.releases import PROJECT

from conformance.container_histories.generator import generate
from conformance.container_histories.model import GROUP_SIZE, History, Result, Run
from conformance.container_histories.player import play
from conformance.container_histories.verdict import describe, judge
from conformance.histories.archive import Archive
from conformance.histories.options import (
    chosen_seeds,
    create_parser,
    product_digest,
    programs_under_test,
)
from conformance.histories.verdict import summarize

log = logging.getLogger(__name__)

FOLDER = PROJECT / "build/container-histories"


def _play_all(
    histories: Iterable[History], jobs: int, references: Mapping[int, Run] | None = None
) -> Iterator[tuple[History, Run]]:
    by_group = itertools.groupby(histories, lambda history: history.seed // GROUP_SIZE)
    groups = [list(members) for _, members in by_group]
    for first in range(0, len(groups), jobs):
        batch = groups[first : first + jobs]
        members = {history.seed: history for group in batch for history in group}
        log.info("%s plays the seeds %s", "Overswarm" if references else "Docker", list(members))
        for seed, run in play(batch, references).items():
            yield members[seed], run


def _record(histories: Sequence[History], docker: Archive, jobs: int) -> None:
    """Play the histories that lack a run on Docker. A run that breaks off is no reference."""
    missing = itertools.filterfalse(docker.runs, map(History.on_docker, histories))
    for history, run in _play_all(missing, jobs):
        if not run[-1].breakdown:
            docker.add(history, run)


def _play(histories: Sequence[History], ours: Archive, docker: Archive, jobs: int) -> None:
    new = list(itertools.filterfalse(ours.runs, histories))
    references = {
        history.seed: run for history in new for run in docker.runs(history.on_docker())[:1]
    }
    for history, run in _play_all(
        (history for history in new if history.seed in references), jobs, references
    ):
        ours.add(history, run)


def _report(histories: Sequence[History], ours: Archive, docker: Archive, *, verbose: bool) -> bool:
    """Print the verdicts, and return whether all histories have passed."""
    verdicts = []
    for history in histories:
        runs, references = ours.runs(history), docker.runs(history.on_docker())
        if runs and references:
            verdict = judge(history, runs[0], references[0])
            verdicts.append(verdict)
            if verdict.objections or verbose:
                print(describe(history, verdict), end="\n\n")
    summary, have_passed = summarize(verdicts, len(histories))
    print(summary)
    return have_passed


def main() -> int:
    parser = create_parser(__doc__, seeds=40)
    parser.add_argument("--record", action="store_true", help="play only on Docker")
    parser.add_argument("--jobs", type=int, default=2, help="groups of ten that run at once")
    options = parser.parse_args()
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%X", level=logging.INFO)
    histories = [generate(seed) for seed in sorted(set(chosen_seeds(options)))]
    ours = Archive(FOLDER / product_digest(options.commit), lambda fields: Result(**fields))
    docker = Archive(FOLDER / "docker", ours.decode)
    if not options.judge:
        with programs_under_test(options.commit):
            _record(histories, docker, options.jobs)
            if options.record:
                return 0 if all(docker.runs(history.on_docker()) for history in histories) else 1
            _play(histories, ours, docker, options.jobs)
    return 0 if _report(histories, ours, docker, verbose=options.verbose) else 1


if __name__ == "__main__":
    sys.exit(main())
