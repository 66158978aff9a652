"""The CPU time of one host with 50 small projects, beside a Docker swarm.

A project has a network and three services, one of which is also on a shared network. Each round
deploys one more project on both swarms. Then they rest, and finally containers run beside the
projects. The time is that of the daemons and the engine, without the containers' shims.
``SWARM_BENCH_PROJECTS`` sets another number.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final
from urllib.parse import quote

from bench.footprint import cpu_seconds_of
from bench.rounds import alternate, compare, limited
from bench.swarms import NETWORK, PEER, Client, Swarm, two_swarms
from bench.table import Row, progress
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

PROJECTS: Final = int(os.environ.get("SWARM_BENCH_PROJECTS", "50"))
SERVICES: Final = ("web", "db", "worker")
AFTERMATH: Final = 0.5
"""Seconds in which a swarm finishes its work for tasks whose containers have started."""
RUN_ROUNDS: Final = 20
SETTLE: Final = 30.0
"""Seconds before the idle minutes, in which each new network gets its first periodic check."""
MAX_IDLE_MINUTES: Final = 20

_row = partial(compare, unit="s", peer=PEER)


def run() -> Sequence[Row]:
    with two_swarms("proj", workers=0) as swarms:
        deployments = _deploy_in_turns(swarms)
        time.sleep(SETTLE)
        idle = _idle_minutes(swarms)
        rounds = {swarm: partial(_run_container, swarm) for swarm in swarms}
        runs = alternate(rounds, RUN_ROUNDS).values()
    return [
        _row(f"deploying one of {PROJECTS} projects", *deployments, target=1 / 1.25),
        _row("'docker run' beside them", *runs, target=1 / 1.2),
        idle,
    ]


def _deploy_in_turns(swarms: Sequence[Swarm]) -> list[list[float]]:
    """Return each swarm's CPU time in each round, including what it does in the other's turn."""
    seconds: list[list[float]] = [[] for _ in swarms]
    for number in range(PROJECTS):
        before = [_cpu_seconds(swarm) for swarm in swarms]
        for swarm in swarms[:: -1 if number % 2 else 1]:
            _create_project(swarm, number)
            for name in SERVICES:
                _await_container(swarm, f"{name}{number}")
        time.sleep(AFTERMATH)
        for series, swarm, start in zip(seconds, swarms, before, strict=True):
            series.append(_used_since(swarm, start))
    progress(f"all projects: {' and '.join(f'{sum(each):.1f} s' for each in seconds)} of CPU time")
    return seconds


def _await_container(swarm: Swarm, service: str) -> None:
    """Ask with a filter, because a list of all containers would add to the engine's CPU time."""
    filters = quote(json.dumps({"label": [f"com.docker.swarm.service.name={service}"]}))
    ask = partial(Client(swarm.engines[0].socket).api, f"GET /containers/json?filters={filters}")
    wait_until(ask, seconds=120, what=f"{service} has no container", pause=0.2)


def _idle_minutes(swarms: Sequence[Swarm]) -> Row:
    """Measure both swarms in the same minutes, until the interval is narrow."""
    minutes = []
    for _ in range(limited(MAX_IDLE_MINUTES)):
        before = {swarm: _cpu_seconds(swarm) for swarm in swarms}
        time.sleep(60)
        minutes.append([_used_since(swarm, before[swarm]) for swarm in swarms])
        row = _row("an idle minute", *zip(*minutes, strict=True), target=1 / 1.2)
        if row.paired and row.paired.is_narrow:
            break
    return row


def _used_since(swarm: Swarm, before: Mapping[int, float]) -> float:
    return sum(now - before.get(pid, 0) for pid, now in _cpu_seconds(swarm).items())


def _cpu_seconds(swarm: Swarm) -> dict[int, float]:
    seconds = {}
    for pid, name in swarm.processes().items():
        if name not in {"containerd-shim", "sh"}:  # The lab's shell inherits the shims' time.
            with contextlib.suppress(OSError):
                seconds[pid] = cpu_seconds_of(pid)
    return seconds


def deploy(swarm: Swarm) -> None:
    for number in range(PROJECTS):
        _create_project(swarm, number)
    wait_until(
        lambda: all(swarm.running_tasks().values()), seconds=600, what="tasks are missing", pause=1
    )


def _create_project(swarm: Swarm, number: int) -> None:
    swarm.manager.docker("network", "create", "-d", "overlay", f"project{number}")
    for name in SERVICES:
        shared = [f"--network={NETWORK}"] if name == "web" else []
        swarm.manager.docker(
            "service", "create", "--detach", "--no-resolve-image", f"--name={name}{number}",
            f"--network=project{number}", *shared, "--endpoint-mode=dnsrr",
            "--stop-signal=KILL", IMAGE, "httpd", "-f", "-h", "/www",
        )  # fmt: skip


def _run_container(swarm: Swarm) -> float:
    before = _cpu_seconds(swarm)
    swarm.manager.docker("run", "--rm", f"--network={NETWORK}", IMAGE, "wget", "http://web0/")
    return _used_since(swarm, before)
