"""Run real managers, agents and engines under a random mix of operations and faults.

The run ends at the first violation. Exit status: 0 without one, 1 with one, 2 if the run could not
be completed.
"""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys
import tempfile
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # for ``support`` and ``endurance``
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")  # our children only call exec

from endurance.faults import FAULTS
from endurance.journal import Journal
from endurance.plan import Planner
from endurance.run import Run, ViolationError
from endurance.testbed import COMMAND_SECONDS, swarm_command, testbed
from swarm.errors import HostError
from swarmctl.lab.engine import installed_version, require_engine
from swarmctl.lab.hosts import require_root

PROJECT = Path(__file__).parents[2]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.endurance", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=30, help="how long new rounds are started")
    add("--seed", type=int, default=1, help="chooses the operations and the faults")
    add("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), metavar="FAULT",
        help=f"only some of {', '.join(FAULTS)}")  # fmt: skip
    add("--control-seconds", type=float, default=0, help="how long control-plane faults last")
    add("--checkout", type=Path, default=PROJECT, help="run the daemons of another checkout")
    add("--patience", type=float, default=240, help="seconds that a problem may last")
    add("--logs", type=Path, help="where to create the directory for the logs")
    options = parser.parse_args()
    if not 0 < options.minutes < float("inf") or not options.patience > 0:
        parser.error("--minutes and --patience must be positive numbers")
    if not 0 <= options.control_seconds < COMMAND_SECONDS:
        parser.error(f"--control-seconds must be between 0 and {COMMAND_SECONDS}")
    if not swarm_command(options.checkout).exists():
        parser.error(f"{swarm_command(options.checkout)} is missing: run 'make install' there")
    if options.logs and not options.logs.is_dir():
        parser.error(f"{options.logs} is not a directory")
    try:
        require_root()
        require_engine()
    except HostError as error:
        parser.error(str(error))
    return options


def main() -> int:
    options = parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the lab is removed
    logs = Path(tempfile.mkdtemp(prefix=f"endurance-{options.seed}-", dir=options.logs)).absolute()
    journal = Journal(logs)
    journal.heading(f"Seed {options.seed}, Docker {installed_version()}, logs in {logs}")
    status, outcome = 0, "no violation"
    try:
        with testbed(options.checkout, logs) as bed:
            planner = Planner(options.seed, options.faults, bed.site.stack, options.control_seconds)
            Run(bed, planner, journal, options.patience).endure(options.minutes)
    except ViolationError as error:
        status, outcome = 1, "\n  ".join(["FAILED", *error.args])
    except KeyboardInterrupt:
        status, outcome = 2, "interrupted"
    except Exception:  # noqa: BLE001  # the seed and the steps are needed all the same
        status, outcome = 2, f"FAILED\n{traceback.format_exc()}"
    lines = ["", *journal.totals()]
    if status:
        lines += ["", "The last steps:", *journal.recent]
    lines += ["", f"Seed {options.seed}: {outcome}", f"All steps and the logs are in {logs}"]
    if status:
        lines.append(f"To repeat: make endure ARGS={shlex.quote(shlex.join(sys.argv[1:]))}")
    summary = "\n".join(lines)
    (logs / "summary.txt").write_text(f"{summary}\n")
    print(summary)
    return status


if __name__ == "__main__":
    sys.exit(main())
