"""Services on one host, against a Docker swarm: starting tasks, the outage during an update, and logs.

The same commands go in turns to our socket and to a stock engine in swarm mode. The outage is measured on a host-mode port,
because Docker's routing mesh needs IPVS.
"""

from __future__ import annotations

import json
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

from support.docker_clients import docker_lab
from support.mixed import engines_in

from bench.table import Row, SkippedError, of_times, progress
from swarm.contract import DOCKER_SOCKET
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import missing_programs
from swarmctl.lab.image import IMAGE
from swarmctl.lab.processes import wait_until

ROUNDS = 5
MANY = 20
LINES: Final = 20_000
PORT: Final = 8099
WEB: Final = (IMAGE, "httpd", "-f", "-p", "80", "-h", "/www")


@dataclass(frozen=True, slots=True)
class Manager:
    """The only node of a swarm."""

    socket: Path
    netns: Path
    address: str

    def docker(self, *words: str) -> str:
        command = ["docker", "-H", f"unix://{self.socket}", *words]
        return subprocess.run(
            command, capture_output=True, text=True, check=True, timeout=120
        ).stdout

    def running(self) -> set[str]:
        """Return the ids of running tasks. The docker command would take the CPU from what is measured."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.socket))
            connection.sendall(b"GET /tasks HTTP/1.0\r\nHost: docker\r\n\r\n")
            with connection.makefile("rb") as answer:
                tasks = json.loads(answer.read().partition(b"\r\n\r\n")[2])
        return {task["ID"] for task in tasks if task["Status"]["State"] == "running"}

    def create(self, replicas: int, *words: str) -> float:
        """Create a service; return the seconds until its tasks run."""
        begun = time.perf_counter()
        self.docker(
            "service", "create", "-d", "--name", "s", "--no-resolve-image", "--network", "net",
            "--replicas", str(replicas), "--stop-signal", "KILL", *words,
        )  # fmt: skip
        wait_until(
            lambda: len(self.running()) == replicas,
            seconds=300,
            what="tasks do not run",
            pause=0.05 if replicas == 1 else 0.2,
        )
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
            manager.docker("network", "create", "-d", "overlay", "net")
            _start(manager, 1)  # the first container of an engine takes longer
        return [
            _compare("service create until 1 task runs", 0.5, managers, lambda m: _start(m, 1)),
            _compare(f"the same with {MANY} tasks", 0.7, managers, lambda m: _start(m, MANY)),
            _compare("outage of a single replica in an update", 1, managers, _outage),
            _compare(f"service logs, {LINES:,} lines", 1, managers, _logs),
        ]


def _compare(
    what: str, limit: float, managers: Sequence[Manager], measure: Callable[[Manager], float]
) -> Row:
    progress(what)
    ours, theirs = zip(*([measure(m) for m in managers] for _ in range(ROUNDS)), strict=True)
    floor = statistics.median(theirs)
    goal = f"<= {1000 * limit * floor:.0f} ms"
    return of_times(what, ours, floor=floor, floor_name="a Docker swarm", goal=goal)


def _start(manager: Manager, replicas: int) -> float:
    seconds = manager.create(replicas, *WEB)
    manager.remove()
    return seconds


def _outage(manager: Manager) -> float:
    """Return the longest time without an answer, while a client holds an idle connection."""
    ports = ("-p", f"mode=host,published={PORT},target=80")
    manager.create(1, *ports, "--stop-grace-period", "45s", *WEB)
    wait_until(manager.serves, seconds=30, what="the service does not answer")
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


def _logs(manager: Manager) -> float:
    manager.create(1, IMAGE, "sh", "-c", f"busybox seq {LINES}; exec httpd -f")

    def complete() -> bool:
        return manager.docker("service", "logs", "--raw", "s").count("\n") == LINES

    wait_until(complete, seconds=60, what="lines are missing")
    begun = time.perf_counter()
    assert complete()
    seconds = time.perf_counter() - begun
    manager.remove()
    return seconds
