"""The CPU time of one host with 50 small projects, beside a Docker swarm.

A project has a network and three services, one of which is also on a shared network. Each round
deploys all projects and removes them. After one more deployment, containers run beside the
projects, and then both swarms rest. The time is that of the daemons and the engine, without the
containers' shims. ``SWARM_BENCH_PROJECTS`` sets another number.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NamedTuple

from bench.footprint import cpu_seconds_of
from bench.rounds import MIN_ROUNDS, alternate, compare, limited
from bench.swarms import NETWORK, PEER, Client, Swarm, two_swarms
from bench.table import Row, progress
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

PROJECTS: Final = int(os.environ.get("SWARM_BENCH_PROJECTS", "50"))
DEPLOY_PATIENCE: Final = 900.0
"""Seconds after which no further round of deployments begins."""
RUN_ROUNDS: Final = 20
SETTLE: Final = 30.0
"""Seconds before the idle minutes, in which each new network gets its first periodic check."""


class Cost(NamedTuple):
    """The CPU time and the duration of some work, in seconds."""

    cpu: float
    duration: float


def run() -> Sequence[Row]:
    with two_swarms("proj", workers=0) as swarms:
        rounds = {swarm: partial(_deploy_and_remove, swarm) for swarm in swarms}
        deployments = alternate(rounds, MIN_ROUNDS, patience=DEPLOY_PATIENCE).values()
        with ThreadPoolExecutor() as pool:
            list(pool.map(deploy, swarms))
        time.sleep(SETTLE)
        minutes = [_idle_minute(swarms) for _ in range(limited(MIN_ROUNDS))]
        rounds = {swarm: partial(_cost, swarm, _run_container) for swarm in swarms}
        runs = alternate(rounds, RUN_ROUNDS).values()
    deploy_cpu, deploy_duration = zip(
        *(zip(*costs, strict=True) for costs in deployments), strict=True
    )
    run_cpu = [[cost.cpu for cost in costs] for costs in runs]
    row = partial(compare, unit="s", peer=PEER)
    return [
        row(f"deploying {PROJECTS} projects", *deploy_cpu, target=1 / 1.25),
        row("the duration of that", *deploy_duration, target=1 / 1.1),
        row("'docker run' beside them", *run_cpu, target=1 / 1.2),
        row("an idle minute", *zip(*minutes, strict=True), target=1 / 1.2),
    ]


def _deploy_and_remove(swarm: Swarm) -> Cost:
    cost = _cost(swarm, deploy)
    progress(f"{swarm.engines[0].host}: {cost.cpu:.1f} s of CPU time in {cost.duration:.1f} s")
    remove(swarm)
    return cost


def _cost(swarm: Swarm, work: Callable[[Swarm], None]) -> Cost:
    before = _cpu_seconds(swarm)
    began = time.monotonic()
    work(swarm)
    duration = time.monotonic() - began
    return Cost(_used_since(swarm, before), duration)


def _idle_minute(swarms: Sequence[Swarm]) -> list[float]:
    """Return the CPU time of each swarm in the same minute."""
    before = {swarm: _cpu_seconds(swarm) for swarm in swarms}
    time.sleep(60)
    return [_used_since(swarm, before[swarm]) for swarm in swarms]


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
        swarm.manager.docker("network", "create", "-d", "overlay", f"project{number}")
        for name in ("web", "db", "worker"):
            shared = [f"--network={NETWORK}"] if name == "web" else []
            swarm.manager.docker(
                "service", "create", "--detach", "--no-resolve-image", f"--name={name}{number}",
                f"--network=project{number}", *shared, "--endpoint-mode=dnsrr",
                "--stop-signal=KILL", IMAGE, "httpd", "-f", "-h", "/www",
            )  # fmt: skip
    wait_until(
        lambda: all(swarm.running_tasks().values()), seconds=600, what="tasks are missing", pause=1
    )


def _run_container(swarm: Swarm) -> None:
    swarm.manager.docker("run", "--rm", f"--network={NETWORK}", IMAGE, "wget", "http://web0/")


def remove(swarm: Swarm) -> None:
    def is_empty() -> bool:
        containers = Client(swarm.engines[0].socket).api("GET /containers/json?all=1")
        return not containers and not swarm.manager.api("GET /tasks")

    swarm.manager.docker("service", "rm", *swarm.running_tasks())
    wait_until(is_empty, seconds=600, what="tasks are left", pause=1)
    swarm.manager.docker("network", "rm", *(f"project{number}" for number in range(PROJECTS)))
