"""Run benchmarks and print a table of each: ``python -m tests.bench [NAME...]``.

A benchmark is a module of this folder with ``run() -> Sequence[Row]``; the first line of its
docstring is the table's title. Progress goes to standard error, results to standard output. The
status is 1 when a benchmark failed, or was skipped while ``CI`` is set. It never depends on what
was measured.

A confidence interval only covers the noise within one run. ``--runs`` repeats each benchmark with a
new set-up, and adds a table with the range of each figure.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import gc
import importlib
import json
import os
import platform
import signal
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))  # for ``support`` and ``bench``

from bench.rounds import LIMIT_VARIABLE, MIN_ROUNDS
from bench.table import Row, SkippedError, render, render_ranges
from swarm.process.log import configure
from swarmctl.lab.engine import installed_version, missing_programs

INTERRUPTED = 128 + signal.SIGINT


def benchmarks() -> dict[str, str]:
    """Return the title of every benchmark by its name, without importing any."""
    found = {}
    for path in sorted(Path(__file__).parent.glob("*.py")):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        if any(isinstance(each, ast.FunctionDef) and each.name == "run" for each in tree.body):
            found[path.stem] = (ast.get_docstring(tree) or path.stem).splitlines()[0]
    return found


def main() -> int:
    """Run what is asked for; return the exit status."""
    known = benchmarks()
    width = max(map(len, known))
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench",
        description="Run benchmarks, all when none is named, and print a table of each.",
        epilog="\n".join(["benchmarks:", *(f"  {n:<{width}}  {t}" for n, t in known.items())]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("name", nargs="*", help="which to run, of those below")
    parser.add_argument("--json", action="store_true", help="print one JSON document instead")
    parser.add_argument(
        "--runs", type=_positive, default=1, help="repeat each benchmark, and print the ranges"
    )
    parser.add_argument(
        "--rounds",
        type=_positive,
        help=f"the most rounds of a comparison; a confidence interval needs {MIN_ROUNDS}",
    )
    chosen = parser.parse_args()
    if unknown := sorted(set(chosen.name) - known.keys()):
        parser.error(f"no such benchmark: {', '.join(unknown)}")
    if chosen.rounds:
        os.environ[LIMIT_VARIABLE] = str(chosen.rounds)
    # Measurements own processes, namespaces and files; they let go of them when this unwinds.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    configure(level="warning")  # to standard error
    if not chosen.json and (peer := _docker_version()):
        print(f"Comparisons with Docker use dockerd {peer}.\n")
    results: dict[str, Any] = {}
    for name in chosen.name or known:
        try:
            results[name] = _repeat(name, known[name], chosen.runs, tables=not chosen.json)
        except KeyboardInterrupt:
            print(f"{name}: interrupted", file=sys.stderr)
            return INTERRUPTED
    if chosen.json:
        json.dump({"machine": _machine(), "benchmarks": results}, sys.stdout, indent=2)
        print()
    unwanted = {"failed", "skipped"} if os.environ.get("CI") else {"failed"}
    return 1 if any(unwanted & result.keys() for result in results.values()) else 0


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be a positive integer, not {text!r}")
    return int(text)


def _repeat(name: str, title: str, count: int, *, tables: bool) -> dict[str, Any]:
    """Run a benchmark several times, and return its entry in the JSON document.

    ``rows`` are those of the last successful run, and ``runs`` has those of all.
    """
    result: dict[str, Any] = {"title": title}
    runs = []
    for _ in range(count):
        began = time.monotonic()
        print(f"{name}: {title}", file=sys.stderr, flush=True)
        try:
            rows = _measured(name)
        except SkippedError as reason:
            print(f"{name}: skipped: {reason}", file=sys.stderr)
            return {"title": title, "skipped": str(reason)}
        except Exception as error:  # noqa: BLE001  # the others can still be measured
            traceback.print_exc()
            result["failed"] = repr(error)
            continue
        runs.append(rows)
        result["seconds"] = round(time.monotonic() - began, 1)
        result["rows"] = [row.plain for row in rows]
        result.setdefault("runs", []).append(result["rows"])
        print(f"{name}: done in {result['seconds']:.0f} s", file=sys.stderr, flush=True)
        if tables:
            render(title, rows)
    if tables and len(runs) > 1:
        render_ranges(title, runs)
    return result


def _measured(name: str) -> Sequence[Row]:
    rows: Sequence[Row] = importlib.import_module(f"bench.{name}").run()
    gc.collect()  # what one benchmark leaves behind is not the next one's to clean up
    return rows


def _docker_version() -> str | None:
    return None if missing_programs() else installed_version()


def _machine() -> dict[str, Any]:
    """Describe where the numbers come from."""
    load = 0.0
    with contextlib.suppress(OSError):
        load = os.getloadavg()[0]
    return {
        "docker": _docker_version(),
        "kernel": platform.release(),
        "load": round(load, 2),
        "processors": os.cpu_count(),
        "python": platform.python_version(),
    }


if __name__ == "__main__":
    sys.exit(main())
