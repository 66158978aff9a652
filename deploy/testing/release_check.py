"""Runs the release procedure in stages, and keeps each stage's result outside the repository."""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Final, NamedTuple

from swarm.release import VERSION
from swarm.util.files import replace_file

FOLDERS: Final = {
    "simulations": ("sim", "trace", "unit"),
    "components": ("attacks", "browser", "compat", "integration"),
    "network": ("netns",),
    "kernel": ("kernel",),
    "lab": ("endurance", "lab"),
    "docker": ("conformance", "interop"),
    "hosts": ("hosts",),
}
"""The stages that run the tests marked ``release``, each with its folders in ``tests``."""

BENCHMARKS: Final = (
    *("application", "full_stack", "fastpath", "bridged", "ipvs", "unreachable", "tasks", "images"),
    *("deploy", "compose_commands", "over_ssh", "stats"),
    *("names", "polls", "quorum_polls", "dense_host", "many_projects", "restart", "lost_leader"),
    *("many_nodes", "gossip_detection", "fleet", "migration", "idle"),
)
"""The benchmarks, in the order of the manual's measurements. Each is a stage."""

_OPTIONS: Final = {
    "simulations": "--timeout 3600 ",  # They only compute, and pass however slowly they run.
    "lab": "--numprocesses 3 ",  # Its tests mostly wait, and take over an hour even so.
}
"""Further options for pytest."""

STAGES: Final = {
    "ci": ".ci/run",
    **{
        name: f"make test-release ARGS='{_OPTIONS.get(name, '')}tests/{' tests/'.join(folders)}'"
        for name, folders in FOLDERS.items()
    },
    "pythons": "make test-pythons",
    "many-nodes": "make test-many-nodes",
    "machines": "make test-machines",
    "migration-kernel": "make test-migration-kernel",
    "combinations": "make combinations SEEDS=400",
    "histories": "make histories SEEDS=60",
    "container-histories": "make container-histories SEEDS=20",
    "endure": "make endure MINUTES=30",
    **{f"bench-{name}": f"make bench ONLY={name}" for name in BENCHMARKS},
    "docs": "make docs",
    "packages": "make package ARCH=x86_64 && make package ARCH=aarch64"
    " && cd dist && sha256sum --check SHA256SUMS",
}

PASSED: Final = "passed"
FAILED: Final = "FAILED"

_SELECTIONS: Final = (
    "MAKEFLAGS",
    "ARGS",
    "SEEDS",
    "FIRST",
    "ONLY",
    "ROUNDS",
    "PYTHONS",
    "PYTEST_ADDOPTS",
    "OVERSWARM_PACKAGE",
)
"""Variables that would make a stage test less, or test another commit's package."""


class Result(NamedTuple):
    outcome: str = "not run"
    commit: str = ""
    seconds: int = 0


def read_result(record: Path, stage: str) -> Result:
    try:
        return Result(**json.loads((record / f"{stage}.json").read_text()))
    except FileNotFoundError:
        return Result()


def clean_commit() -> str:
    """Return the checkout's commit, or exit if the files differ from it."""
    if subprocess.check_output(["git", "status", "--porcelain"]):
        sys.exit("error: each result names a commit, so commit or remove your changes first")
    return subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()


def _is_selection(variable: str) -> bool:
    return variable in _SELECTIONS or "SWARM_BENCH_" in variable


@contextlib.contextmanager
def _locked(record: Path, stage: str) -> Iterator[None]:
    """Exit if another release check runs the stage. Different stages can run side by side."""
    with (record / f"{stage}.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"error: another release check runs the stage {stage}: wait for it")
        yield


def run_stage(record: Path, stage: str, command: str) -> None:
    """Run a stage and store its result. An interrupted stage counts as not run."""
    commit = clean_commit()
    path = record / f"{stage}.json"
    path.unlink(missing_ok=True)
    log_path = path.with_suffix(".log")
    print(f"==> {stage}: {command} > {log_path}", flush=True)
    env = {name: value for name, value in os.environ.items() if not _is_selection(name)}
    env["CI"] = "true"  # A skipped test fails.
    started = time.monotonic()
    with log_path.open("w") as log:
        process = subprocess.Popen(
            ["bash", "-c", command],
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
        )
        try:
            status = process.wait()
        except KeyboardInterrupt:
            print(f"==> {stage}: interrupted, so it has no result", flush=True)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGINT)  # The tests remove their labs.
            process.wait()
            raise
    if clean_commit() != commit:
        sys.exit(f"error: the checkout changed during the stage {stage}: run it again")
    result = Result(FAILED if status else PASSED, commit, round(time.monotonic() - started))
    replace_file(path, json.dumps(result._asdict()).encode(), durable=True)


def summarise(record: Path, stages: Mapping[str, str]) -> bool:
    """Print each stage's result, and return whether all have passed."""
    results = {stage: read_result(record, stage) for stage in stages}
    for stage, (outcome, commit, seconds) in results.items():
        duration = timedelta(seconds=seconds) if commit else ""
        print(f"{stage:<22} {outcome:<8} {commit} {duration}".rstrip())
    passed = sum(result.outcome == PASSED for result in results.values())
    total = timedelta(seconds=sum(result.seconds for result in results.values()))
    print(f"{passed} of {len(results)} stages have passed. Duration: {total}. Logs: {record}")
    return passed == len(results)


def main(arguments: Sequence[str], stages: Mapping[str, str] = STAGES) -> int:
    """Return 0 only if every stage has passed."""
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    parser = argparse.ArgumentParser(
        prog="release-check",
        usage="make release-check [ARGS='STAGE... | --summary']",
        description=__doc__,
        epilog="The summary lists the stages. The exit status is 0 only once all have passed.",
    )
    parser.add_argument("stage", nargs="*", help="default: all that have no result yet")
    parser.add_argument(
        "--record",
        type=Path,
        default=state / "overswarm" / f"release-{VERSION}",
        help="the directory for results and logs (default: %(default)s)",
    )
    parser.add_argument("--summary", action="store_true", help="only print the results")
    options = parser.parse_args(arguments)
    if unknown := set(options.stage) - stages.keys():
        parser.error(f"there is no stage {min(unknown)}; choose from: {', '.join(stages)}")
    record: Path = options.record
    if not options.summary:
        record.mkdir(parents=True, exist_ok=True)
        remaining = (stage for stage in stages if not read_result(record, stage).commit)
        with contextlib.suppress(KeyboardInterrupt):
            for stage in options.stage or remaining:
                with _locked(record, stage):
                    run_stage(record, stage, stages[stage])
    return 0 if summarise(record, stages) else 1


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
