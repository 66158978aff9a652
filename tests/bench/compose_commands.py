"""``swarm compose ps``, ``logs`` and ``exec`` on one host, beside Compose's.

Each program has a host and an engine of its own. The project has three services, which have logged
100 lines each, and ten releases. The time is measured on the host, from the start of the process.
The file plainly states the project's name. If only Compose can work it out, ours start Compose too.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from support.docker.mixed import engine_lab

from bench.rounds import alternate, compare_times
from bench.table import Row, SkippedError, progress
from swarm.reports.releases import MAX_RELEASES
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, destroy_engines, missing_programs, start_engines

ROUNDS = 20
PATIENCE = 15.0
TARGET = 1 / 3
COMMANDS = ("ps", "logs", "exec -T web echo")

_TIMED = 'began=$(date +%s%N); "$@" >/dev/null </dev/null && echo $(($(date +%s%N) - began))'


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    with tempfile.TemporaryDirectory() as name, engine_lab("bcmd") as lab:
        file = Path(name, "compose.yaml")
        lab.build(["m1"])
        lab.add_bare("d1")
        engines = start_engines(lab, ["m1", "d1"])
        try:
            lab.form(["m1"])
            in_project = ("env", "--chdir", name, f"DOCKER_HOST=unix://{engines['d1'].socket}")
            swarm = str(Path(sys.executable).with_name("swarm"))
            ours = partial(_seconds, lab, "m1", *in_project[:-1], swarm, "compose")
            theirs = partial(_seconds, lab, "d1", *in_project, "docker-compose")
            for release in range(MAX_RELEASES):
                _write_project(file, release)
                ours("up", "--wait")
            theirs("up", "--wait")
            rows = []
            for command in COMMANDS:
                progress(command)
                words = command.split()
                measures = {"ours": partial(ours, *words), "Compose": partial(theirs, *words)}
                seconds = alternate(measures, ROUNDS, patience=PATIENCE).values()
                rows.append(compare_times(command, *seconds, peer="Compose", target=TARGET))
            return rows
        finally:
            destroy_engines(engines.values())


def _seconds(lab: Lab, host: str, *command: str) -> float:
    result = lab.run(host, "sh", "-c", _TIMED, "sh", *command, timeout=120)
    assert result.returncode == 0, result.stderr
    return int(result.stdout) / 1e9


def _write_project(file: Path, release: int) -> None:
    service = {
        "image": IMAGE,
        "pull_policy": "never",
        "init": True,
        "restart": "always",
        "command": "sh -c 'seq 100; exec httpd -f'",
        "deploy": {"labels": {"release": str(release)}},  # replaces no task
    }
    services = dict.fromkeys(("web", "worker", "db"), service)
    file.write_text(f"name: daily\nservices: {json.dumps(services)}\n")
