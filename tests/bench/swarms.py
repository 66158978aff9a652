"""Sets up an Overswarm cluster and a Docker swarm of the same size, with the same engine."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from support.docker.docker_clients import docker_lab

from bench.table import SkippedError, progress
from swarm.contract import DOCKER_SOCKET
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import (
    IMAGE,
    DockerEngine,
    destroy_engines,
    missing_programs,
    start_engines,
)
from swarmctl.lab.processes import processes_of, wait_until

PEER: Final = "Docker Swarm"
NETWORK: Final = "net"
SLEEP: Final = (IMAGE, "sleep", "3600")


@dataclass(frozen=True, slots=True)
class Client:
    """A client of a Docker socket."""

    socket: Path

    def docker(self, *words: str) -> str:
        command = ["docker", "-H", f"unix://{self.socket}", *words]
        result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        if result.returncode:
            raise RuntimeError(f"docker {' '.join(words)}: {result.stderr}")
        return result.stdout

    def api(self, request: str, body: object = None) -> Any:
        """Call the Engine API. The docker command would take the CPU from what is measured."""
        data = "" if body is None else json.dumps(body)
        head = (
            f"{request} HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: {len(data)}"
        )
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.socket))
            connection.sendall(f"{head}\r\n\r\n{data}".encode())
            with connection.makefile("rb") as answer:
                status, _, content = answer.read().partition(b"\r\n\r\n")
        assert status.split()[1].startswith(b"2"), content
        return json.loads(content or b"null")


@dataclass(frozen=True, slots=True, eq=False)
class Swarm:
    """A swarm with the attachable network :data:`NETWORK`. The first engine is the manager's."""

    lab: Lab
    manager: Client
    engines: Sequence[DockerEngine]

    def create_service(self, name: str, *words: str) -> None:
        """Create a service with ``dnsrr``, because Docker's virtual addresses need IPVS."""
        self.manager.docker(
            "service", "create", "--detach", "--no-resolve-image", f"--name={name}",
            f"--network={NETWORK}", "--endpoint-mode=dnsrr", "--stop-signal=KILL", *words,
        )  # fmt: skip

    def containers(self, service: str, engines: Sequence[DockerEngine] = ()) -> set[str]:
        """Return the IDs of a service's running containers on some engines, by default on all."""
        return {
            container["Id"]
            for engine in engines or self.engines
            for container in Client(engine.socket).api("GET /containers/json")
            if container["Labels"].get("com.docker.swarm.service.name") == service
        }

    def running_tasks(self) -> dict[str, int]:
        """Return the number of each service's running tasks, by its name."""
        services = self.manager.api("GET /services?status=true")
        return {each["Spec"]["Name"]: each["ServiceStatus"]["RunningTasks"] for each in services}

    def processes(self) -> dict[int, str]:
        """Return the names of the processes on the manager's host, by PID."""
        names = {}
        for pid in processes_of(self.lab.state, self.engines[0].host):
            with suppress(OSError):
                names[pid] = Path(f"/proc/{pid}/comm").read_text().strip()
        return names

    def await_tasks(self, service: str, count: int, engines: Sequence[DockerEngine] = ()) -> None:
        wait_until(
            lambda: len(self.containers(service, engines)) == count,
            seconds=120,
            what=f"{service} does not have {count} containers",
            pause=0.1,
        )


def _require_docker() -> None:
    if lacking := missing_programs():
        raise SkippedError(f"no Docker engine: {', '.join(lacking)} missing")


def _create_network(manager: Client, subnet: str) -> None:
    options = [f"--subnet={subnet}"] if subnet else []
    manager.docker("network", "create", "-d", "overlay", "--attachable", *options, NETWORK)


@contextmanager
def our_swarm(purpose: str, *, workers: int, subnet: str) -> Iterator[Swarm]:
    """Provide only our swarm, with one manager. ``subnet`` is that of its network."""
    _require_docker()
    progress("setting up the swarm")
    names = ["m1", *(f"w{number + 1}" for number in range(workers))]
    with docker_lab(purpose, *names) as hosts:
        hosts.lab.form(names)
        manager = Client(hosts.lab.state.run_dir("m1") / DOCKER_SOCKET)
        _create_network(manager, subnet)
        yield Swarm(hosts.lab, manager, [*hosts.engines.values()])


@contextmanager
def two_swarms(
    purpose: str, *, workers: int, managers: int = 1, subnet: str = ""
) -> Iterator[tuple[Swarm, Swarm]]:
    """Provide our swarm and Docker's. The managers are the first hosts of each."""
    _require_docker()
    progress("setting up both swarms")
    our_hosts = [f"m{number + 1}" for number in range(managers)]
    our_hosts += [f"w{number + 1}" for number in range(workers)]
    their_hosts = tuple(f"d{number + 1}" for number in range(managers + workers))
    with docker_lab(purpose, *our_hosts) as hosts, ExitStack() as stack:
        lab = hosts.lab
        for host in their_hosts:
            lab.add_bare(host)
        engines = start_engines(lab, their_hosts)
        stack.callback(destroy_engines, engines.values())
        lab.form(our_hosts)
        first, *others = engines.values()
        first.docker("swarm", "init", "--advertise-addr", first.address)
        for number, engine in enumerate(others, 1):
            role = "manager" if number < managers else "worker"
            token = first.docker("swarm", "join-token", "-q", role).strip()
            engine.docker("swarm", "join", "--token", token, first.address)
        ours = Swarm(
            lab, Client(lab.state.run_dir("m1") / DOCKER_SOCKET), [*hosts.engines.values()]
        )
        theirs = Swarm(lab, Client(first.socket), [first, *others])
        for swarm in (ours, theirs):
            _create_network(swarm.manager, subnet)
        yield ours, theirs
