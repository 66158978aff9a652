"""CPU time of a proxy's poll of the Docker API, beside a Docker swarm.

A poll makes Traefik's requests, on one connection: the version, the networks, the services, each
service's tasks, and each task's node. The daemons and engines of all hosts count, but not the
client. The first 50 services have one task each, and the others have none.

While tasks are being replaced, the part of that work which coincides with a poll counts too.
"""

from __future__ import annotations

import itertools
import json
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from bench.footprint import own_cpu_seconds
from bench.rounds import alternate, compare_times
from bench.swarms import NETWORK, PEER, Client, Swarm, two_swarms
from bench.table import Row, progress
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import processes_of, wait_until

FEW, MANY, MOST = 5, 50, 500
"""The numbers of services."""
ROUNDS: Final = 21
REPLACEMENT_SECONDS: Final = 1.0


def run() -> Sequence[Row]:
    with two_swarms("polls", workers=0) as swarms:
        return list(_rows(swarms))


def _rows(swarms: Sequence[Swarm]) -> Iterator[Row]:
    clients = {swarm: swarm.manager for swarm in swarms}
    for first, count in itertools.pairwise((0, FEW, MANY)):
        add_services(swarms, range(first, count))
        yield compare_polls(f"a poll of {count} services", clients, target=1)
        if count == FEW:  # With many, the cost varies too much for a narrow interval.
            yield _while_replacing(swarms, count)
    yield _service_ps(swarms)
    add_services(swarms, range(MANY, MOST))
    yield compare_polls(f"a poll of {MOST} services", clients, target=1)


def add_services(swarms: Sequence[Swarm], numbers: range) -> None:
    progress(f"growing to {numbers.stop} services")
    container = {"Image": IMAGE, "Args": ["httpd", "-f"], "StopSignal": "KILL"}
    task = {"ContainerSpec": container, "Networks": [{"Target": NETWORK}]}
    for swarm in swarms:
        for number in numbers:
            spec = {
                "Name": f"web{number}",
                "TaskTemplate": task,
                "Mode": {"Replicated": {"Replicas": int(number < MANY)}},
                "EndpointSpec": {"Mode": "dnsrr"},
            }
            swarm.manager.api("POST /services/create", spec)
        _await_tasks(swarm, min(numbers.stop, MANY))


def _await_tasks(swarm: Swarm, count: int) -> None:
    wait_until(
        lambda: poll(swarm.manager) == count, seconds=300, what="the tasks do not run", pause=2
    )


def poll(client: Client) -> int:
    """Read what a proxy needs, and return the number of running tasks."""

    def get(route: str, filters: Mapping[str, Sequence[str]] | None = None) -> Any:
        query = f"?filters={quote(json.dumps(filters))}" if filters else ""
        connection.request("GET", f"/v1.44/{route}{query}")
        response = connection.getresponse()
        if response.status != 200:
            raise RuntimeError(f"GET /{route}: {response.read()!r}")
        return json.load(response)

    running = 0
    with closing(HTTPConnection("docker")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(client.socket))
        get("version")
        get("networks", {"scope": ["swarm"]})
        for service in get("services"):
            for task in get("tasks", {"service": [service["ID"]], "desired-state": ["running"]}):
                if task["Status"]["State"] == "running":
                    get(f"nodes/{task['NodeID']}")
                    running += 1
    return running


def compare_polls(what: str, clients: Mapping[Swarm, Client], target: float | None = None) -> Row:
    progress(what)
    steps = {swarm: partial(_cost, client, _daemons(swarm)) for swarm, client in clients.items()}
    return compare_times(what, *alternate(steps, ROUNDS).values(), peer=PEER, target=target)


def _cost(client: Client, daemons: Sequence[int]) -> float:
    before = _cpu_seconds(daemons)
    poll(client)
    return _cpu_seconds(daemons) - before


def _while_replacing(swarms: Sequence[Swarm], count: int) -> Row:
    """Compare polls that each come one second after the order to replace a task."""

    def step(swarm: Swarm, daemons: Sequence[int], numbers: Iterator[int]) -> float:
        path = f"/services/web{next(numbers)}"
        service = swarm.manager.api(f"GET {path}")
        spec = service["Spec"]
        spec["TaskTemplate"]["ForceUpdate"] += 1
        spec["UpdateConfig"] = {"Monitor": 1}  # The update ends before the service's next turn.
        swarm.manager.api(f"POST {path}/update?version={service['Version']['Index']}", spec)
        time.sleep(REPLACEMENT_SECONDS)
        return _cost(swarm.manager, daemons)

    what = f"a poll of {count} services while tasks are replaced"
    progress(what)
    steps = {
        swarm: partial(step, swarm, _daemons(swarm), itertools.cycle(range(count)))
        for swarm in swarms
    }
    costs = alternate(steps, ROUNDS)
    for swarm in swarms:
        _await_tasks(swarm, count)
    return compare_times(what, *costs.values(), peer=PEER, target=1 / 2)


def _service_ps(swarms: Sequence[Swarm]) -> Row:
    def timed(swarm: Swarm) -> float:
        start = time.perf_counter()
        swarm.manager.docker("service", "ps", "web0")
        return time.perf_counter() - start

    times = alternate({swarm: partial(timed, swarm) for swarm in swarms}, 3 * ROUNDS)
    return compare_times("docker service ps, duration", *times.values(), peer=PEER, target=1)


def _daemons(swarm: Swarm) -> list[int]:
    """Return the lasting processes of a swarm's hosts, without the containers and their shims."""
    pids = []
    for engine in swarm.engines:
        for pid in processes_of(swarm.lab.state, engine.host):
            try:
                name = Path(f"/proc/{pid}/comm").read_text().strip()
            except OSError:
                continue  # it has just ended
            if name in {"dockerd", "containerd"} or name.startswith(("python", "swarm")):
                pids.append(pid)
    return pids


def _cpu_seconds(pids: Sequence[int]) -> float:
    return sum(map(own_cpu_seconds, pids))
