"""Connections while a replica is unreachable, beside a Docker swarm, in an emulated machine.

Each swarm has two nodes with one replica each, and both suffer the same fault at the same time.
Clients wait three seconds and never retry. Docker needs IPVS, which Debian's stock kernel has. All
times are those of the machine's clock, which is slowed down to make up for the emulation.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kernel.test_engine import CALL_SECONDS, prepare_kernel
from support.docker.mixed import engine_lab, engines_in
from support.lab import failover
from support.lab.failover import PORT, TUNNEL, Clients, ask, dropping, entering, leaving
from support.namespaces import conversations
from support.waiting import eventually

from bench.ipvs import OURS, PEER, form_ours, form_theirs, run_emulated
from bench.table import Row, progress
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine

SECONDS = 20
RATE = 5
"""New connections per second on each route."""
CLIENT_TIMEOUT = 3
WORKERS = {OURS: "w1", PEER: "d2"}
ROUTES = ("virtual address", "routing mesh")
SERVICE = f"service create -d --name=web --mode=global --network=net -p {PORT}:{PORT}".split()


class Service(NamedTuple):
    virtual_address: str
    tasks: dict[str, str]
    """The network namespace of each task, by host."""


def run() -> Sequence[Row]:
    return run_emulated("bench.unreachable", count_instructions=False)


def measure() -> Iterator[Row]:
    with engine_lab("reach") as lab:
        lab.forks_daemons = True
        lab.build(["m1", "w1"])
        lab.add_bare("client")
        ours = _ours(lab)
        with engines_in(lab, ("d1", "d2"), Path("/tmp")) as engines:
            theirs = _theirs(*engines.values())
            outside = lab.state.netns("client")
            routes = {}
            for swarm, service, host in ((OURS, ours, "m1"), (PEER, theirs, "d1")):
                routes[swarm, "virtual address"] = service.tasks[host], service.virtual_address
                routes[swarm, "routing mesh"] = outside, lab.state.require(host).address
            tunnels = [f"{entering(host)} {TUNNEL}" for host in WORKERS.values()]
            cables = [*map(entering, WORKERS.values()), *map(leaving, WORKERS.values())]
            with failover.serving(ours.tasks | theirs.tasks):
                for fault, matches in (("tunnel blocked", tunnels), ("host dead", cables)):
                    progress(fault)
                    yield from _rows(fault, _failures(lab, routes, matches))


def _ours(lab: Lab) -> Service:
    swarm, network = form_ours(lab)
    swarm(*SERVICE, "--", "sleep", "3600")
    tasks = {host: failover.task_netns(lab, host, "web") for host in ("m1", "w1")}
    return Service(failover.virtual_address(swarm("service", "inspect", "web"), network), tasks)


def _theirs(manager: DockerEngine, worker: DockerEngine) -> Service:
    docker, network = form_theirs(manager, worker)
    docker(*SERVICE, "--no-resolve-image", IMAGE, "sleep", "3600")
    tasks = {}
    for engine in (manager, worker):
        container = eventually(partial(engine.docker, "ps", "-q", timeout=CALL_SECONDS), bool)
        tasks[engine.host] = conversations.engine_netns(engine, container.strip())
    return Service(failover.virtual_address(docker("service", "inspect", "web"), network), tasks)


def _failures(lab: Lab, routes: Mapping, matches: Sequence[str]) -> dict[tuple, list[float]]:
    """Return when each failed connection began, in seconds after the fault, by route."""
    with Clients() as clients:
        for (swarm, _), route in routes.items():
            for server in ("m1" if swarm == OURS else "d1", WORKERS[swarm]):
                clients.dial_server(server, *route)
    failures = {key: [] for key in routes}

    def connect(key, began):
        with Clients() as clients:
            answer = ask(clients.dial(*routes[key]), CLIENT_TIMEOUT)
        if answer in WORKERS.values():
            raise RuntimeError(f"the fault has no effect: {answer} still answers")
        if answer not in {"m1", "d1"}:
            failures[key].append(began)

    attempts = []
    threads = len(routes) * RATE * (CLIENT_TIMEOUT + 1)
    with dropping(lab, *matches), ThreadPoolExecutor(threads) as pool:
        start = time.monotonic()
        for number in range(SECONDS * RATE):
            time.sleep(max(0, start + number / RATE - time.monotonic()))
            attempts += [pool.submit(connect, key, time.monotonic() - start) for key in routes]
    for attempt in attempts:
        attempt.result()
    return failures


def _rows(fault: str, failures: Mapping[tuple, list[float]]) -> Iterator[Row]:
    for route in ROUTES:
        ours, theirs = failures[OURS, route], failures[PEER, route]
        yield Row(
            what=f"{fault}, {route}: failures among {SECONDS * RATE} connections in {SECONDS} s",
            value=len(ours),
            unit="",
            floor=len(theirs),
            floor_name=PEER,
            goal="<= 0",
        )
        yield Row(
            what=f"{fault}, {route}: start of the last failure",
            value=max(ours, default=0),
            unit="s",
            floor=max(theirs, default=0),
            floor_name=PEER,
        )


if __name__ == "__main__":  # in the emulated machine
    prepare_kernel()
    Path(sys.argv[1]).write_text(json.dumps([asdict(row) for row in measure()]))
