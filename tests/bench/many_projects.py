"""The CPU time of one host with 50 small projects, beside a Docker swarm.

A project has a network and three services, one of which is also on a shared network. Each round
deploys all projects, runs containers beside them, rests, and removes them. The time is that of the
daemons and the engine, without the containers' shims. ``SWARM_BENCH_PROJECTS`` sets another number,
and ``SWARM_BENCH_IDLE=0`` leaves out the idle minute.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from bench.footprint import cpu_seconds_of
from bench.rounds import MIN_ROUNDS, compare, limited
from bench.swarms import NETWORK, PEER, Client, Swarm, two_swarms
from bench.table import Row, progress
from swarmctl.lab.engine import IMAGE
from swarmctl.lab.processes import wait_until

PROJECTS: Final = int(os.environ.get("SWARM_BENCH_PROJECTS", "50"))
RESTS: Final = os.environ.get("SWARM_BENCH_IDLE") != "0"
RUNS: Final = 5
SETTLE: Final = 30.0
"""Seconds before the idle minute, in which each new network gets its first periodic check."""

DEPLOY: Final = f"deploying {PROJECTS} projects"
DURATION: Final = "the duration of that"
RUN: Final = f"{RUNS} times 'docker run' beside them"
IDLE: Final = "an idle minute"
TARGETS: Final = {DEPLOY: 1 / 1.25, DURATION: 1 / 1.1, RUN: 1 / 1.2, IDLE: 1 / 1.2}


def run() -> Sequence[Row]:
    with two_swarms("proj", workers=0) as swarms:
        orders = itertools.islice(itertools.cycle((swarms, swarms[::-1])), limited(MIN_ROUNDS))
        rounds = [_round(order) for order in orders]
    rows = []
    for step, target in TARGETS.items():
        if step == IDLE and not RESTS:
            continue
        ours, theirs = ([costs[step, swarm] for costs in rounds] for swarm in swarms)
        rows.append(compare(step, ours, theirs, unit="s", peer=PEER, target=target))
    return rows


def _round(swarms: Sequence[Swarm]) -> dict[tuple[str, Swarm], float]:
    """Return the seconds of each row. The swarms work in turn, and rest at the same time."""
    costs: dict[tuple[str, Swarm], float] = {}

    @contextlib.contextmanager
    def measured(step: str, swarm: Swarm) -> Iterator[None]:
        before = _cpu_seconds(swarm)
        began = time.monotonic()
        yield
        seconds = time.monotonic() - began
        if step == DEPLOY:
            costs[DURATION, swarm] = seconds
        used = {pid: now - before.get(pid, 0) for pid, now in _cpu_seconds(swarm).items()}
        costs[step, swarm] = sum(used.values())
        host = swarm.engines[0].host
        progress(f"{host}: {step}: {costs[step, swarm]:.2f} s of CPU time in {seconds:.2f} s")

    for step, work in ((DEPLOY, deploy), (RUN, _run_containers)):
        for swarm in swarms:
            with measured(step, swarm):
                work(swarm)
    if RESTS:
        time.sleep(SETTLE)
        with measured(IDLE, swarms[0]), measured(IDLE, swarms[1]):
            time.sleep(60)
    with ThreadPoolExecutor() as pool:
        list(pool.map(remove, swarms))
    return costs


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


def _run_containers(swarm: Swarm) -> None:
    for _ in range(RUNS):
        swarm.manager.docker("run", "--rm", f"--network={NETWORK}", IMAGE, "wget", "http://web0/")


def remove(swarm: Swarm) -> None:
    def is_empty() -> bool:
        containers = Client(swarm.engines[0].socket).api("GET /containers/json?all=1")
        return not containers and not swarm.manager.api("GET /tasks")

    swarm.manager.docker("service", "rm", *swarm.running_tasks())
    wait_until(is_empty, seconds=600, what="tasks are left", pause=1)
    swarm.manager.docker("network", "rm", *(f"project{number}" for number in range(PROJECTS)))
