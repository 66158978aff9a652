"""An unchanged ``swarm deploy`` and ``swarm compose ps`` over SSH, beside Compose over SSH.

A laptop without an engine reaches the manager's ``sshd`` through :mod:`bench.delay`, with a round
trip of 50 ms. Compose talks to the same engine directly, and has a project of its own. Each project
has three services, and one publishes a port. The time is measured on the laptop, from the start of
the process. With a shared connection, ssh's ``ControlMaster`` has logged in before either begins.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from support.ssh.labs import LOGIN, MANAGER, Office, ssh_lab
from support.ssh.machines import SECONDS, User

from bench.rounds import alternate, compare_times
from bench.table import Row, SkippedError, progress
from swarm.contract import SWARM_HOST
from swarmctl.lab.engine import IMAGE, missing_programs

ROUND_TRIP = 0.05
ROUNDS = 8
PATIENCE = 20.0
TARGET = 1.0
PORT = 2222

COMPARISONS = {
    # The project, our command, and Compose's.
    "unchanged deployment": ("plain", "deploy", "up -d"),
    "unchanged deployment, with builds": ("built", "deploy", "up -d --build"),
    "ps": ("plain", "compose ps", "ps"),
}

_SHARING = "ControlMaster auto\nControlPath ~/.ssh/shared\nControlPersist 60\n"


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    with ssh_lab("bssh") as office, _distant_laptop(office) as laptop:
        for port, name in enumerate(("plain", "built", "plain-peer", "built-peer"), 8000):
            _write_project(laptop, name, port)
        rows = list(_rows(laptop, ""))
        laptop.write(".ssh/config", _SHARING)
        return [*rows, *_rows(laptop, ", shared connection")]


@contextlib.contextmanager
def _distant_laptop(office: Office) -> Iterator[User]:
    laptop = office.add_laptop()
    engine = office.hosts.engines[MANAGER].socket
    engine.chmod(0o666)  # The login is in no group docker.
    address = f"ssh://{LOGIN}@127.0.0.1:{PORT}"
    laptop.variables |= {SWARM_HOST: address, "PEER_HOST": f"{address}{engine}"}
    laptop.write(".ssh/config", "")
    relay = [sys.executable, "-P", str(Path(__file__).with_name("delay.py"))]
    relay += [str(PORT), MANAGER, "22", str(ROUND_TRIP)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(laptop.machine.within(*relay), **pipes) as process:
        assert process.stdout.readline(), "the relay has not started"
        yield laptop


def _rows(laptop: User, variant: str) -> Iterator[Row]:
    for what, (project, our_words, their_words) in COMPARISONS.items():
        progress(what + variant)
        compose = f"env DOCKER_HOST=$PEER_HOST docker compose {their_words}"
        measures = {
            "ours": partial(_seconds, laptop, project, f"swarm {our_words}"),
            "Compose": partial(_seconds, laptop, f"{project}-peer", compose),
        }
        for measure in measures.values():
            measure()  # This deploys the project, or logs in.
        seconds = alternate(measures, ROUNDS, patience=PATIENCE).values()
        yield compare_times(what + variant, *seconds, peer="Compose", target=TARGET)


def _seconds(laptop: User, project: str, command: str) -> float:
    script = f"cd {project}; began=$(date +%s%N); {command} >&2; echo $(($(date +%s%N) - began))"
    result = subprocess.run(
        laptop.argv(script), input="", capture_output=True, text=True, timeout=SECONDS, check=False
    )
    assert result.returncode == 0, result.stderr
    return int(result.stdout) / 1e9


def _write_project(laptop: User, name: str, port: int) -> None:
    services = {}
    for key in ("web", "worker", "db"):
        service = {"command": "httpd -f -h /www", "init": True, "restart": "always"}
        if name.startswith("built"):
            laptop.write(f"{name}/{key}/Dockerfile", f"FROM {IMAGE}\nCOPY role /\n")
            laptop.write(f"{name}/{key}/role", key)
            services[key] = service | {"build": key}
        else:
            services[key] = service | {"image": IMAGE, "pull_policy": "never"}
    services["web"]["ports"] = [f"{port}:80"]
    laptop.write(f"{name}/compose.yaml", f"services: {json.dumps(services)}\n")
