"""Containers of a stock Docker engine on our networks, against a bridge network of the same engine.

The first response is there when another host has accepted a connection of the new container.
"""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from support.docker.engines import Engines
from support.docker.mixed import engine_lab
from support.lab.cluster import Cluster

from bench.rounds import alternate, compare_times
from bench.table import Row
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines

ROUNDS = 12
MANY = 500
"""Containers on one host and network."""

PORT = 9000
LIMIT = 1.1
"""Our networks may take this many times as long as a bridge."""


@dataclass
class Target:
    """A network, and a server on another host that its containers reach."""

    network: str
    address: str
    server: socket.socket
    starts: list[float] = field(default_factory=list)
    removals: list[float] = field(default_factory=list)

    def measure(self, hosts: Engines) -> None:
        """Start a container, wait for its first connection, and remove it."""
        name, url = f"on-{self.network}", f"http://{self.address}:{PORT}/"
        script = f"wget -qO- {url}; exec sleep 1000"
        begun = time.perf_counter()
        with ThreadPoolExecutor() as pool:
            run = ("run", "-d", "--name", name, "--network", self.network)
            started = pool.submit(hosts.docker, "w1", *run, IMAGE, "sh", "-c", script)
            connection, _ = self.server.accept()
            with connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n")
            self.starts.append(time.perf_counter() - begun)
            started.result()
        begun = time.perf_counter()
        hosts.docker("w1", "rm", "-f", name)
        self.removals.append(time.perf_counter() - begun)


def run() -> Sequence[Row]:
    """Start and remove containers on both networks in turn."""
    with engine_lab("bench") as lab:
        lab.build(["m1", "w1"])
        lab.form(["m1", "w1"])
        engines = start_engines(lab, ["w1"])
        try:
            hosts = Engines(Cluster(lab), engines)
            hosts.cluster.network("blue", "--subnet", "10.20.0.0/16")
            hosts.await_network("w1", "blue")
            with _targets(hosts) as targets:
                few = _compare(hosts, *targets)
                _start_many(hosts)
                return [*few, *_compare(hosts, *targets, beside=f" beside {MANY} others")]
        finally:
            destroy_engines(engines.values())


@contextmanager
def _targets(hosts: Engines) -> Iterator[tuple[Target, Target]]:
    """Provide servers on m1: one in a container on our network, one on the host itself."""
    hosts.docker("w1", "network", "create", "plain")
    lab = hosts.cluster.lab
    name = f"{lab.name}-server"
    subprocess.run(["ip", "netns", "add", name], check=True)
    inside = Path("/run/netns") / name
    try:
        hosts.cluster.swarm(
            "m1", "attach", "--netns", str(inside), "--network", "blue", "--name", "server"
        )
        address = next(
            line.split()[3].partition("/")[0]
            for line in _addresses(name).splitlines()
            if " 10.20." in line
        )
        host = hosts.address("m1")
        with _listen(inside, address) as ours, _listen(lab.state.netns("m1"), host) as theirs:
            yield Target("blue", address, ours), Target("plain", host, theirs)
    finally:
        subprocess.run(["ip", "netns", "del", name], check=True)


def _addresses(netns: str) -> str:
    command = ["ip", "-n", netns, "-o", "-4", "addr"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def _listen(netns: Path, address: str) -> socket.socket:
    with in_netns(netns):
        server = socket.create_server((address, PORT), backlog=64)
    server.settimeout(60)
    return server


def _start_many(hosts: Engines) -> None:
    """Start many containers on our network, four at a time; all must run in the end."""

    def start(number: int) -> None:
        name = f"one-of-many-{number}"
        hosts.docker("w1", "run", "-d", "--name", name, "--network", "blue", IMAGE, "sleep", "9999")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(start, range(MANY)))
    running = hosts.docker("w1", "ps", "-q", "--filter", "name=one-of-many").split()
    assert len(running) == MANY, f"only {len(running)} containers run"


def _compare(hosts: Engines, ours: Target, plain: Target, beside: str = "") -> list[Row]:
    """Measure both networks in turn, so that both see the same machine."""
    for target in (ours, plain):
        target.measure(hosts)  # the first container of a network takes longer
        target.starts.clear()
        target.removals.clear()
    alternate({"ours": lambda: ours.measure(hosts), "plain": lambda: plain.measure(hosts)}, ROUNDS)
    return [
        _row(f"docker run until the first response{beside}", ours.starts, plain.starts),
        _row(f"docker rm -f{beside}", ours.removals, plain.removals),
    ]


def _row(what: str, ours: list[float], plain: list[float]) -> Row:
    return compare_times(what, ours, plain, peer="a bridge network of the engine", target=1 / LIMIT)
