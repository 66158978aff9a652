"""How long tasks and containers take to start, and an update's outage, beside a Docker swarm.

The same commands go alternately to our socket and to a stock engine in swarm mode, each on one
host. The outage is measured on a host-mode port, because Docker's routing mesh needs IPVS.
"""

from __future__ import annotations

import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

from support.docker.docker_clients import docker_lab
from support.docker.mixed import engines_in

from bench.rounds import alternate, compare_times
from bench.swarms import Client
from bench.table import Row, SkippedError, progress
from swarm.contract import DOCKER_SOCKET
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import missing_programs
from swarmctl.lab.image import IMAGE
from swarmctl.lab.processes import wait_until

ROUNDS = 12
PATIENCE = 600.0
"""Seconds for each comparison. Most of a round is the removal of the service."""
PORT: Final = 8099
WEB: Final = (IMAGE, "httpd", "-f", "-p", "80", "-h", "/www")


@dataclass(frozen=True, slots=True)
class Manager(Client):
    """The only node of a swarm."""

    netns: Path
    address: str

    def running(self) -> set[str]:
        """Return the ids of running tasks."""
        tasks = self.api("GET /tasks")
        return {task["ID"] for task in tasks if task["Status"]["State"] == "running"}

    def create(self, *words: str) -> float:
        """Create a service; return the seconds until its task runs."""
        begun = time.perf_counter()
        self.docker(
            "service", "create", "-d", "--name", "s", "--no-resolve-image", "--network", "net",
            "--stop-signal", "KILL", *words,
        )  # fmt: skip
        wait_until(self.running, seconds=300, what="the task does not run", pause=0.05)
        return time.perf_counter() - begun

    def remove(self) -> None:
        self.docker("service", "rm", "s")
        wait_until(lambda: not self.docker("ps", "-aq"), seconds=120, what="tasks stay", pause=0.5)

    def serves(self) -> bool:
        with in_netns(self.netns):
            client = socket.socket()
        with client:
            client.settimeout(0.2)
            try:
                client.connect((self.address, PORT))
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                return client.recv(16).startswith(b"HTTP")
            except OSError:
                return False


def run() -> Sequence[Row]:
    """Measure on a manager of ours and on an engine in swarm mode."""
    if lacking := missing_programs():
        raise SkippedError(f"no Docker engine: {', '.join(lacking)} missing")
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder,
        docker_lab("tasks", "m1") as hosts,
        engines_in(hosts.lab, ("d1",), Path(folder)) as engines,
    ):
        state = hosts.lab.state
        hosts.form("m1")
        engines["d1"].docker("swarm", "init", "--advertise-addr", engines["d1"].address)
        sockets = {"m1": state.run_dir("m1") / DOCKER_SOCKET, "d1": state.engine_socket("d1")}
        managers = [
            Manager(path, state.netns(host), state.require(host).address)
            for host, path in sockets.items()
        ]
        for manager in managers:
            manager.docker("network", "create", "-d", "overlay", "--attachable", "net")
            _start(manager)  # the first container of an engine takes longer
        return [
            _compare("service create until a task runs", 1.67, managers, _start),
            _compare("outage of a single replica in an update", 1, managers, _outage),
            _compare("docker run --rm --network", 1.43, managers, _run),
        ]


def _compare(
    what: str, target: float, managers: Sequence[Manager], measure: Callable[[Manager], float]
) -> Row:
    progress(what)
    times = alternate(
        {manager: partial(measure, manager) for manager in managers}, ROUNDS, patience=PATIENCE
    )
    return compare_times(what, *times.values(), peer="a Docker swarm", target=target)


def _start(manager: Manager) -> float:
    seconds = manager.create(*WEB)
    manager.remove()
    return seconds


def _outage(manager: Manager) -> float:
    """Return the longest time without an answer, while a client holds an idle connection."""
    ports = ("-p", f"mode=host,published={PORT},target=80")
    manager.create(*ports, "--stop-grace-period", "45s", *WEB)
    wait_until(manager.serves, seconds=30, what="the service does not answer", pause=0.05)
    before = manager.running()
    with in_netns(manager.netns):
        idle = socket.create_connection((manager.address, PORT))
    with idle:
        manager.docker("service", "update", "-d", "--no-resolve-image", "--force", "s")
        answers = [time.perf_counter()]

        def replaced() -> bool:
            has_new_task = bool(manager.running() - before)
            if not manager.serves():
                return False
            answers.append(time.perf_counter())
            return has_new_task

        wait_until(replaced, seconds=120, what="the update does not end", pause=0.05)
    manager.remove()
    return max(later - earlier for earlier, later in pairwise(answers))


def _run(manager: Manager) -> float:
    begun = time.perf_counter()
    manager.docker("run", "--rm", "--network", "net", IMAGE, "echo")
    return time.perf_counter() - begun
