"""An unchanged ``swarm deploy`` and ``swarm compose ps`` over SSH, beside Compose over SSH.

A laptop without an engine reaches the manager's ``sshd`` through :mod:`bench.delay`, with a round
trip of 50 ms. Compose talks to the same engine directly, and has a project of its own. Each project
has three services with a port, a volume and dependencies. Compose logs in again for each concurrent
request, so its best case is a project with a single image. The time is measured on the laptop, from
the start of the process. With a shared connection, ssh's ``ControlMaster`` has logged in before.
"""

from __future__ import annotations

import contextlib
import itertools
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
PATIENCE = 150.0
TARGET = 1.0
PORT = 2222

COMPARISONS = {
    # The project, our command, and Compose's.
    "unchanged deployment": ("plain", "deploy", "up -d"),
    "unchanged deployment, single image": ("single", "deploy", "up -d"),
    "unchanged deployment, with builds": ("built", "deploy", "up -d --build"),
    "ps": ("plain", "compose ps", "ps"),
}

_ROLES = ("web", "worker", "db")
_CONFIG = f"HostKeyAlias {MANAGER}\n"  # The relay leads there.
_SHARING = "ControlMaster auto\nControlPath ~/.ssh/shared\nControlPersist 60\n"


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    with ssh_lab("bssh") as office, _distant_laptop(office) as laptop:
        for role in _ROLES:
            office.hosts.docker(MANAGER, "tag", IMAGE, f"plain-{role}")
        ports = itertools.count(8000)
        for kind in ("plain", "single", "built"):
            for name in (kind, f"{kind}-peer"):
                _write_project(laptop, name, kind, next(ports))
        rows = list(_rows(laptop, ""))
        laptop.write(".ssh/config", _CONFIG + _SHARING)
        return [*rows, *_rows(laptop, ", shared connection")]


@contextlib.contextmanager
def _distant_laptop(office: Office) -> Iterator[User]:
    laptop = office.add_laptop()
    engine = office.hosts.engines[MANAGER].socket
    engine.chmod(0o666)  # The login is in no group docker.
    address = f"ssh://{LOGIN}@127.0.0.1:{PORT}"
    laptop.variables |= {SWARM_HOST: address, "PEER_HOST": f"{address}{engine}"}
    laptop.write(".ssh/config", _CONFIG)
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


def _write_project(laptop: User, name: str, kind: str, port: int) -> None:
    services = {}
    for role in _ROLES:
        service = {"command": "httpd -f -h /www", "init": True, "restart": "always"}
        if kind == "built":
            laptop.write(f"{name}/{role}/Dockerfile", f"FROM {IMAGE}\nCOPY role /\n")
            laptop.write(f"{name}/{role}/role", role)
            services[role] = service | {"build": role}
        else:
            image = IMAGE if kind == "single" else f"plain-{role}"
            services[role] = service | {"image": image, "pull_policy": "never"}
    services["web"] |= {"ports": [f"{port}:80"], "depends_on": ["db"]}
    services["worker"]["depends_on"] = ["db"]
    services["db"]["volumes"] = ["data:/data"]
    project = {"services": services, "volumes": {"data": {}}}
    text = "".join(f"{key}: {json.dumps(value)}\n" for key, value in project.items())
    laptop.write(f"{name}/compose.yaml", text)
