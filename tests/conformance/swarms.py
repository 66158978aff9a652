"""Docker hosts that run scenarios, either with our daemons or in Docker's own swarm mode."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from support.docker.mixed import engine_lab

from conformance.machines import Machines
from conformance.normal import normal
from conformance.outcomes import OUTAGE_LIMITS
from conformance.scenario import Scenario, Step
from swarm.errors import SwarmError
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine, destroy_engines, start_engines
from swarmctl.lab.processes import TIMEOUT_FACTOR

SUITE = Path(__file__).parent
PATIENCE = int(os.environ.get("PATIENCE", "60"))
"""Seconds after which ``eventually`` and ``await`` give up."""
OUTCOME_SECONDS = 60
"""Seconds for which users wait for the best outcome."""
SCENARIO_SECONDS = 600
LIBRARIES = ("shell.sh", "faults.sh", "users.sh", "compose.sh")
CLIENT, ENGINE = 29, 28
"""The major versions with which the scenarios were recorded."""
NEEDS_ENGINES = (
    f"needs the docker command {CLIENT} and the engine {ENGINE}: use make test-all or make record"
)

_FORM = """
address=${LEADER}_IP
docker_of $LEADER swarm init --advertise-addr "${!address}"
for role in $ROLES; do
  [[ $role != "$LEADER" ]] || continue
  kind=${role%[0-9]}
  token=$(docker_of $LEADER swarm join-token -q "${kind,,}")
  docker_of $role swarm join --token "$token" "${!address}:2377"
done
ready() { docker node ls --format '{{.Status}}' | grep -c Ready; }
await "$HOSTS" ready
"""
_CLEAR = """
docker service ls -q | xargs -r docker service rm
# dockerd keeps a network for ever if it leaves the swarm while that is in use.
only_ingress() { ! $1 network ls --filter scope=swarm --format '{{.Name}}' | grep -vx ingress; }
unused() {
  for host in $OTHERS docker; do
    for id in $($host ps -aq); do $host rm -f "$id"; done
  done
  docker network ls --filter scope=swarm --format '{{.Name}}' | grep -vx ingress | xargs -r docker network rm
  for host in $OTHERS docker; do only_ingress $host || return; done
}
PATIENCE=15 eventually unused
for host in $OTHERS docker; do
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
    """Return whether the scenarios can be replayed. The engine may be a newer one."""
    return major_version("docker") == CLIENT and major_version("dockerd") >= ENGINE


def can_record() -> bool:
    """Return whether a new recording would come from the same versions as the others."""
    return (major_version("docker"), major_version("dockerd")) == (CLIENT, ENGINE)


@functools.cache
def traefik() -> str:
    """Return the path of Traefik, which is downloaded once, unless ``TRAEFIK`` has it."""
    if path := os.environ.get("TRAEFIK"):
        return path
    command = ["bash", str(SUITE.parents[1] / "deploy/prepare-programs.sh"), "traefik"]
    folder = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return f"{folder.strip()}/traefik"


@dataclass(slots=True)
class Hosts:
    lab: Lab
    names: Sequence[str]
    engines: Mapping[str, DockerEngine]
    machines: Machines
    is_reference: bool
    """Whether they run Docker's own swarm mode."""
    roles: Sequence[str] = ()
    """The roles of the hosts that the last scenario has used."""

    def play(
        self, scenario: Scenario, folder: Path, *, recording: bool = False
    ) -> list[tuple[Step, list[str]]]:
        """Run a scenario in a new swarm, and return the output of each step.

        With ``recording``, the probes do not know what is expected.
        """
        (folder / "notes").touch()
        (folder / "work").mkdir()
        if self.roles:
            self._prepare(_CLEAR, folder)
        self.roles = scenario.roles
        if not scenario.has("outside") and not (scenario.has("compose") and self.is_reference):
            self.form(scenario.leader, folder)
        steps = scenario.steps
        outputs = [folder / f"{number}.out" for number in range(len(steps))]
        script = _exports(RECORDING="1" * recording, IPVS="1" * scenario.has("ipvs"))
        if any(re.search(r"\b(application|start_traefik)\b", step.command) for step in steps):
            script += _exports(TRAEFIK=traefik())
        for step, path in zip(steps, outputs, strict=True):
            if not recording:
                script += _expectations(step)
            script += f'{{ {step.command}\n}} >{path} 2>&1 || printf "\\n[exit %s]" $? >>{path}\n'
        try:
            _, problem = self._bash(script, folder)
        except subprocess.TimeoutExpired:
            problem = "the previous command did not end"
        words = self._words(folder)
        return [
            (step, normal(path.read_text() if path.exists() else f"not run: {problem}", words))
            for step, path in zip(steps, outputs, strict=True)
        ]

    def form(self, leader: str, folder: Path) -> None:
        """Create a swarm on the host with the role ``leader``, and join the other roles to it."""
        self._prepare(f"set -e\nLEADER={leader}\n{_FORM}", folder)

    def _prepare(self, script: str, folder: Path) -> None:
        status, output = self._bash(script, folder)
        assert status == 0, output

    def _words(self, folder: Path) -> dict[str, str]:
        """Return the variables whose values differ from run to run."""
        words = {"WORK": str(folder / "work")}
        for role, name in zip(self.roles, self.names, strict=False):
            words |= {role: name, f"{role}_IP": self.lab.state.require(name).address}
        return words

    def _bash(self, script: str, folder: Path) -> tuple[int, str]:
        """Run a script on the manager, and return its exit status and output."""
        variables = {
            **self._words(folder),
            **{
                f"{role}_SOCKET": self.lab.argv(name, ())[1]["DOCKER_HOST"]
                for role, name in zip(self.roles, self.names, strict=False)
            },
            "HOSTS": str(len(self.roles)),
            "ROLES": " ".join(self.roles),
            "OTHERS": " ".join(self.roles[1:]).lower(),
            "REFERENCE": "1" if self.is_reference else "",
            "PATIENCE": str(PATIENCE),
            "OUTCOME_SECONDS": str(OUTCOME_SECONDS),
            "OUTAGE_LIMITS": " ".join(map(str, OUTAGE_LIMITS)),
            "NOTES": str(folder / "notes"),
            "OUTSIDE": str(self.lab.state.underlay_netns),
            "ENGINE_PROC": str(self.engines[self.names[0]].proc),
            "PYTHON": sys.executable,
            "SUITE": str(SUITE),
            "DOCKER_CONFIG": str(folder / "config"),
            "LC_ALL": "C",
            "TZ": "UTC",
        }
        head = _exports(**variables) + 'cd "$WORK"\n'
        head += "".join(f'. "$SUITE/{library}"\n' for library in LIBRARIES)
        (folder / "script").write_text(head + script)
        command, environment = self.lab.argv(self.names[0], ["bash", str(folder / "script")])
        ours, theirs = socket.socketpair()
        with ours, theirs, (folder / "script.log").open("w") as log:
            shell = subprocess.Popen(
                command,
                env={**environment, "CONTROL": str(theirs.fileno())},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[theirs.fileno()],
            )
            try:
                self._serve(shell, ours)
            finally:
                shell.kill()
                shell.wait()
        return shell.returncode, (folder / "script.log").read_text()

    def _serve(self, shell: subprocess.Popen[bytes], control: socket.socket) -> None:
        """Carry out what a script asks for with ``host``, until it ends."""
        seconds = SCENARIO_SECONDS * TIMEOUT_FACTOR
        deadline = time.monotonic() + seconds
        control.settimeout(0.1)
        while shell.poll() is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(shell.args, seconds)
            try:
                action, *words = control.recv(4096).decode().split()
            except TimeoutError:
                continue
            try:
                getattr(self.machines, action)(*words)
            except SwarmError as error:
                control.sendall(f"{error!r}\n".encode())
            else:
                control.sendall(b"done\n")


def _exports(**variables: str) -> str:
    return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())


def _expectations(step: Step) -> str:
    """Return the variables that tell a step's probes what they need not wait for."""
    shared = [line for line in step.expected if line in step.docker]
    expected, on_both = (shlex.quote("\n".join(lines)) for lines in (step.expected, shared))
    return f"EXPECTED={expected} ON_BOTH={on_both}\n"


@contextlib.contextmanager
def hosts(count: int, *, docker: bool, remapped: bool = False) -> Iterator[Hosts]:
    """Provide hosts with an engine each; with ``docker``, they have no daemon of ours.

    With ``remapped``, there is one host, whose engine runs with ``userns-remap``.
    """
    names = ("d1", "d2", "d3", "d4")[:count] if docker else ("m1", "w1", "w2", "w3")[:count]
    with engine_lab("remap" if remapped else "conf") as lab:
        lab.build(["m1"] if docker else names)  # a lab cannot be empty
        if docker:
            lab.kill("m1")
        with hosts_in(lab, names, docker=docker, remapped=remapped) as started:
            yield started


@contextlib.contextmanager
def hosts_in(
    lab: Lab, names: Sequence[str], *, docker: bool, remapped: bool = False
) -> Iterator[Hosts]:
    """Start engines on hosts of a lab. With ``docker``, first add them as bare hosts."""
    for name in names if docker else ():
        lab.add_bare(name)
    engines = {names[0]: DockerEngine(lab, names[0])} if remapped else start_engines(lab, names)
    machines = Machines(lab, engines, docker=docker)
    try:
        for engine in engines.values():
            if remapped:
                _start_remapped(engine)
            engine.docker("tag", IMAGE, "busybox")
        yield Hosts(lab, names, engines, machines, docker)
    finally:
        machines.end_stalls()
        destroy_engines(engines.values())


def _start_remapped(engine: DockerEngine) -> None:
    ranges = engine.folder / "ranges"
    engine.folder.mkdir(parents=True)
    ranges.write_text("nobody:500000:65536\nnogroup:500000:65536\n")
    for path in ("/etc/subuid", "/etc/subgid"):  # in the engine's own mount namespace
        subprocess.run(engine.within(["mount", "--bind", str(ranges), path]), check=True)
    flags = ["--userns-remap", "nobody:nogroup"]
    if major_version("dockerd") >= 29:  # which remaps users only with the classic image store
        flags += ["--feature=containerd-snapshotter=false", "--storage-driver=vfs"]
    engine.start(*flags)
