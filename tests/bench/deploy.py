"""``swarm deploy`` on one host, beside ``docker compose up --wait`` and the last release.

Each has a host and an engine of its own. The project has two services. A change affects the one
that publishes a port: its environment or, with builds, a file in its image. ``swarm deploy``
then monitors the new task for five seconds, which Compose does not.
"""

from __future__ import annotations

import itertools
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from support.docker.buildx import install_buildx
from support.docker.mixed import engine_lab
from support.lab.releases import LAST, Release, downgrade

from bench.rounds import alternate, compare_times
from bench.table import Row, SkippedError, progress
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, destroy_engines, missing_programs, start_engines

ROUNDS = 8
PATIENCE = 60.0
OURS, PREVIOUS, COMPOSE = "ours", "last release", "Compose"

_MAIN = "from swarmctl.cli.main import main; main()"
_versions = itertools.count()


@dataclass(frozen=True)
class Deployer:
    """A command that deploys the project in a directory."""

    lab: Lab
    host: str
    command: Sequence[str]
    directory: Path

    def deploy(self, *, builds: bool, changes: bool) -> float:
        name = "built" if builds else "plain"
        project = self.directory / self.host / name
        if changes:
            _write_project(project, builds=builds)
        config = f"DOCKER_CONFIG={self.directory / 'docker'}"
        environment = ("env", config, f"COMPOSE_FILE={project / 'compose.json'}")
        began = time.monotonic()
        result = self.lab.run(self.host, *environment, *self.command, timeout=300)
        assert result.returncode == 0, result.stderr
        return time.monotonic() - began


def run() -> Sequence[Row]:
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    with tempfile.TemporaryDirectory() as name, engine_lab("bdep") as lab:
        directory = Path(name)
        install_buildx(directory / "docker")
        previous = Release.extract(LAST, directory / "previous")
        lab.build(["m1", "m2"])
        downgrade(lab, "m2", previous)
        lab.add_bare("d1")
        engines = start_engines(lab, ["m1", "m2", "d1"])
        try:
            for host in ("m1", "m2"):
                lab.form([host])
            compose = ("env", f"DOCKER_HOST=unix://{engines['d1'].socket}", "docker-compose")
            commands = {
                OURS: ("m1", (sys.executable, "-c", _MAIN, "deploy")),
                PREVIOUS: ("m2", (*previous.python, "-c", _MAIN, "deploy")),
                COMPOSE: ("d1", (*compose, "up", "--build", "--wait")),
            }
            deployers = {key: Deployer(lab, *how, directory) for key, how in commands.items()}
            return [row for builds in (False, True) for row in _rows(deployers, builds=builds)]
        finally:
            destroy_engines(engines.values())


def _rows(deployers: dict[str, Deployer], *, builds: bool) -> Iterator[Row]:
    for deployer in deployers.values():
        deployer.deploy(builds=builds, changes=True)
    for changes in (False, True):
        what = f"{'changed' if changes else 'unchanged'}, {'with' if builds else 'without'} builds"
        progress(what)
        measures = {
            key: partial(deployer.deploy, builds=builds, changes=changes)
            for key, deployer in deployers.items()
        }
        seconds = alternate(measures, ROUNDS, patience=PATIENCE)
        for peer in (COMPOSE, PREVIOUS):
            yield compare_times(f"{what}, beside {peer}", seconds[OURS], seconds[peer], peer=peer)


def _write_project(directory: Path, *, builds: bool) -> None:
    version = str(next(_versions))
    services = {}
    for name, content in {"web": version, "worker": "constant"}.items():
        service: dict[str, object] = {"command": "sleep 3600", "init": True, "restart": "always"}
        (directory / name).mkdir(parents=True, exist_ok=True)
        if builds:
            (directory / name / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY version /\n")
            (directory / name / "version").write_text(content)
            service["build"] = name
        else:
            service |= {"image": IMAGE, "pull_policy": "never", "environment": {"VERSION": content}}
        services[name] = service
    services["web"]["command"] = "httpd -f -h /www"  # A deployment waits until it listens.
    services["web"]["ports"] = [f"{8001 if builds else 8000}:80"]
    (directory / "compose.json").write_text(json.dumps({"services": services}))
