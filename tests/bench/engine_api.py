"""Docker's API: lists of many objects, and calls that the host's engine answers.

The same requests go alternately to our socket and to a stock engine's. Both managers have simulated
nodes and services without tasks.
"""

from __future__ import annotations

import asyncio
import json
import socket
import tempfile
import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from support.docker.docker_clients import docker_lab
from support.docker.mixed import engines_in

from bench.rounds import alternate, compare_times
from bench.simulated_nodes import Fleet
from bench.table import Row, SkippedError, progress
from swarm.contract import DOCKER_SOCKET, MANAGER_PORT
from swarmctl.lab.engine import missing_programs
from swarmctl.lab.hosts import run_in_netns

NODES: Final = 100
SERVICES: Final = 1000
ROUNDS: Final = 50

LISTS: Final = {
    f"GET /nodes, {NODES + 1} nodes": "/nodes",
    f"GET /services, {SERVICES} services": "/services",
    "the same with their status": "/services?status=true",
}
PROXIED: Final = {"GET /images/json": "/images/json", "GET /containers/json": "/containers/json"}


def run() -> Sequence[Row]:
    """Measure on a manager of ours and on an engine."""
    if lacking := missing_programs():
        raise SkippedError(f"no Docker engine: {', '.join(lacking)} missing")
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder,
        docker_lab("api", "m1") as hosts,
        engines_in(hosts.lab, ("d1",), Path(folder)) as engines,
    ):
        state = hosts.lab.state
        hosts.form("m1")
        engines["d1"].docker("swarm", "init", "--advertise-addr", engines["d1"].address)
        ours, theirs = state.run_dir("m1") / DOCKER_SOCKET, state.engine_socket("d1")
        for host, path in (("m1", ours), ("d1", theirs)):
            progress(f"{host}: {NODES} nodes join, {SERVICES} services")
            fleet = _fleet(f"{state.require(host).address}:{MANAGER_PORT}", path)
            run_in_netns(state.netns(host), lambda fleet=fleet: asyncio.run(_join(fleet)))
            for number in range(SERVICES):
                _ask(path, "POST", "/services/create", _service(number))
        rows = []
        for name, target in LISTS.items():
            mine, found = _in_turns(target, ours, theirs)
            rows.append(compare_times(name, mine, found, peer="an engine", target=0.5))
        for name, target in PROXIED.items():
            mine, found = _in_turns(target, ours, state.engine_socket("m1"))
            # The shortest times, because other programs delay two processes more than one.
            added = (min(mine) - min(found)) * 1000
            rows.append(
                Row(
                    what=f"{name}, more than the engine itself",
                    value=added,
                    unit="ms",
                    goal="<= 1 ms",
                )
            )
        return rows


def _in_turns(target: str, ours: Path, theirs: Path) -> Iterable[list[float]]:
    def timed(path: Path) -> float:
        start = time.perf_counter()
        _ask(path, "GET", target)
        return time.perf_counter() - start

    return alternate({path: partial(timed, path) for path in (ours, theirs)}, ROUNDS).values()


def _ask(path: Path, method: str, target: str, body: object = None) -> Any:
    """Send a request on a connection of its own; return the JSON of the answer."""
    data = b"" if body is None else json.dumps(body).encode()
    head = (
        f"{method} {target} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(data)}\r\n\r\n"
    )
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        connection.sendall(head.encode() + data)
        with connection.makefile("rb") as answer:
            status, _, content = answer.read().partition(b"\r\n\r\n")
    assert status.split(b" ", 2)[1][:1] == b"2", (target, status, content)
    return json.loads(content)


def _service(number: int) -> dict[str, Any]:
    return {
        "Name": f"service-{number}",
        "Labels": {"com.docker.stack.namespace": "bench"},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Args": ["sleep", "1000"]}},
        "Mode": {"Replicated": {"Replicas": 0}},
        "EndpointSpec": {"Mode": "dnsrr"},
    }


def _fleet(address: str, path: Path) -> Fleet:
    found = _ask(path, "GET", "/swarm")
    return Fleet(
        managers=[address],
        root=found["TLSInfo"]["TrustRoot"],
        token=found["JoinTokens"]["Worker"],
    )


async def _join(fleet: Fleet) -> None:
    """Have the nodes join; managers keep them when they leave at once."""
    async with asyncio.TaskGroup() as group:
        for task in await fleet.join(NODES, group):
            task.cancel()
