"""How soon ``swarm compose stats`` prints its first table, with 150 tasks on two nodes."""

from __future__ import annotations

import statistics
import subprocess
import time
from collections.abc import Sequence
from typing import Final

from bench.swarms import SLEEP, our_swarm
from bench.table import Row, progress
from swarmctl.lab.processes import wait_until

TASKS: Final = 150
ROUNDS: Final = 7


def run() -> Sequence[Row]:
    """Time the whole command, from the start of Python to its exit."""
    with our_swarm("stats", workers=1, subnet="10.8.0.0/22") as swarm:
        stack = "--label=com.docker.stack.namespace=shop"
        swarm.create_service("shop_web", stack, f"--replicas={TASKS}", *SLEEP)
        progress(f"starting {TASKS} tasks")
        wait_until(
            lambda: swarm.running_tasks()["shop_web"] == TASKS,
            seconds=300,
            what="the tasks do not run",
            pause=1,
        )
        # The lab's own way to run a command would skip the start of Python.
        words = ["swarm", "compose", "-p", "shop", "stats", "--no-stream"]
        argv, environment = swarm.lab.argv("m1", words)
        seconds = []
        for _ in range(ROUNDS):
            begun = time.perf_counter()
            result = subprocess.run(
                argv, env=environment, capture_output=True, text=True, check=True
            )
            seconds.append(time.perf_counter() - begun)
            assert len(result.stdout.splitlines()) == TASKS + 1, result.stderr
            assert "unknown" not in result.stdout, result.stderr
    return [
        Row(
            what="first table",
            value=statistics.median(seconds),
            unit="s",
            best=min(seconds),
            worst=max(seconds),
            count=ROUNDS,
            goal="<= 2",
        )
    ]
