"""Docker hosts that run scenarios, either with our daemons or in Docker's own swarm mode."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from support.docker.mixed import engine_lab

from conformance.normal import normal
from conformance.scenario import Scenario, Step
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine, destroy_engines, start_engines

SUITE = Path(__file__).parent
ROLES = ("MANAGER", "WORKER1", "WORKER2")
PATIENCE = int(os.environ.get("PATIENCE", "60"))
"""Seconds after which ``eventually`` and ``await`` give up."""
SCENARIO_SECONDS = 600
CLIENT, ENGINE = 29, 28
"""The major versions with which the scenarios were recorded."""
NEEDS_ENGINES = (
    f"needs the docker command {CLIENT} and the engine {ENGINE}: use make test-all or make record"
)

_FORM = """
docker swarm init --advertise-addr "$MANAGER_IP"
for worker in $WORKERS; do
  $worker swarm join --token "$(docker swarm join-token -q worker)" "$MANAGER_IP:2377"
done
ready() { docker node ls --format '{{.Status}}' | grep -c Ready; }
await "$HOSTS" ready
"""
_CLEAR = """
docker service ls -q | xargs -r docker service rm
# dockerd keeps a network for ever if it leaves the swarm while that is in use.
only_ingress() { ! $1 network ls --filter scope=swarm --format '{{.Name}}' | grep -vx ingress; }
unused() {
  for host in $WORKERS docker; do
    for id in $($host ps -aq); do $host rm -f "$id"; done
  done
  docker network ls --filter scope=swarm --format '{{.Name}}' | grep -vx ingress | xargs -r docker network rm
  for host in $WORKERS docker; do only_ingress $host || return; done
}
PATIENCE=15 eventually unused
for host in $WORKERS docker; do
  $host swarm leave --force
  for id in $($host ps -aq); do $host rm -f "$id"; done
  for id in $($host network ls -q --filter type=custom); do $host network rm "$id"; done
  for id in $($host volume ls -q); do $host volume rm "$id"; done
  await inactive $host info --format '{{.Swarm.LocalNodeState}}' || exit
done
"""  # noqa: E501


@functools.cache
def major_version(program: str) -> int:
    """Return the major version of ``docker`` or ``dockerd``; 0 if it is not installed."""
    if shutil.which(program) is None:
        return 0
    said = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    return int(re.findall(r"\d+", said.stdout)[0])


def has_current_engines() -> bool:
    return (major_version("docker"), major_version("dockerd")) == (CLIENT, ENGINE)


@dataclass(slots=True)
class Hosts:
    lab: Lab
    names: Sequence[str]
    is_reference: bool
    """Whether they run Docker's own swarm mode."""
    used: int = 0
    """Number of hosts that the last scenario has used."""

    def play(self, scenario: Scenario, folder: Path) -> list[tuple[Step, list[str]]]:
        """Run a scenario in a new swarm, and return the output of each step."""
        (folder / "work").mkdir()
        if self.used:
            self._prepare(_CLEAR, folder)
        self.used = scenario.hosts
        if not scenario.has("outside"):
            self._prepare(f"set -e\n{_FORM}", folder)
        steps = scenario.steps
        outputs = [folder / f"{number}.out" for number in range(len(steps))]
        script = "".join(
            f'{{ {step.command}\n}} >{path} 2>&1 || printf "\\n[exit %s]" $? >>{path}\n'
            for step, path in zip(steps, outputs, strict=True)
        )
        try:
            problem = self._bash(script, folder).stderr
        except subprocess.TimeoutExpired:
            problem = "the previous command did not end"
        words = self._words(folder)
        return [
            (step, normal(path.read_text() if path.exists() else f"not run: {problem}", words))
            for step, path in zip(steps, outputs, strict=True)
        ]

    def _prepare(self, script: str, folder: Path) -> None:
        result = self._bash(script, folder)
        assert result.returncode == 0, result.stdout + result.stderr

    def _words(self, folder: Path) -> dict[str, str]:
        """Return the variables whose values differ from run to run."""
        words = {"WORK": str(folder / "work")}
        for role, name in zip(ROLES, self.names, strict=False):
            words |= {role: name, f"{role}_IP": self.lab.state.require(name).address}
        return words

    def _bash(self, script: str, folder: Path) -> subprocess.CompletedProcess[str]:
        variables = {
            **self._words(folder),
            **{
                f"{role}_SOCKET": self.lab.argv(name, ())[1]["DOCKER_HOST"]
                for role, name in zip(ROLES, self.names, strict=False)
            },
            "HOSTS": str(self.used),
            "WORKERS": " ".join(ROLES[1 : self.used]).lower(),
            "REFERENCE": "1" if self.is_reference else "",
            "PATIENCE": str(PATIENCE),
            "PYTHON": sys.executable,
            "SUITE": str(SUITE),
            "DOCKER_CONFIG": str(folder / "config"),
            "LC_ALL": "C",
            "TZ": "UTC",
        }
        head = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
        head += 'cd "$WORK"; . "$SUITE/shell.sh"\n'
        (folder / "script").write_text(head + script)
        return self.lab.run(self.names[0], "bash", str(folder / "script"), timeout=SCENARIO_SECONDS)


@contextlib.contextmanager
def hosts(count: int, *, docker: bool, remapped: bool = False) -> Iterator[Hosts]:
    """Provide hosts with an engine each; with ``docker``, they have no daemon of ours.

    With ``remapped``, there is one host, whose engine runs with ``userns-remap``.
    """
    names = ("d1", "d2", "d3")[:count] if docker else ("m1", "w1", "w2")[:count]
    with engine_lab("remap" if remapped else "conf") as lab:
        lab.build(["m1"] if docker else names)  # a lab cannot be empty
        for name in names if docker else ():
            lab.add_bare(name)
        engines = {names[0]: DockerEngine(lab, names[0])} if remapped else start_engines(lab, names)
        try:
            for engine in engines.values():
                if remapped:
                    _start_remapped(engine)
                engine.docker("tag", IMAGE, "busybox")
            yield Hosts(lab, names, docker)
        finally:
            destroy_engines(engines.values())


def _start_remapped(engine: DockerEngine) -> None:
    ranges = engine.folder / "ranges"
    engine.folder.mkdir(parents=True)
    ranges.write_text("nobody:500000:65536\nnogroup:500000:65536\n")
    for path in ("/etc/subuid", "/etc/subgid"):  # in the engine's own mount namespace
        subprocess.run(engine.within(["mount", "--bind", str(ranges), path]), check=True)
    engine.start("--userns-remap", "nobody:nogroup")
