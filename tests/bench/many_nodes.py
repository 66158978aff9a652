"""What a cluster of many real daemons costs, and how soon it recovers from a partition.

All nodes share this machine. ``OVERSWARM_BENCH_NODES`` sets their number. A global service with a
published port has a task on each. CPU time is the mean of the workers, with child processes.
"""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Final

from support.lab.many_nodes import SERVER, ManyNodes, many_nodes
from support.waiting import eventually

from bench.footprint import processor_seconds
from bench.table import Row, progress

NODES: Final = 40
IDLE: Final = 60.0
SETTLE: Final = 8.0
"""Seconds after a change in which gossip ends."""
REPLACEMENTS: Final = 14
"""Enough for about as long as ``IDLE``, so that both include the same periodic work."""


def run() -> Sequence[Row]:
    size = int(os.environ.get("OVERSWARM_BENCH_NODES", NODES))
    with many_nodes(size) as cluster:
        cluster.deploy()
        placed = ("--network=n", "--publish=8081:80", "--constraint=node.hostname==m3")
        cluster.swarm("service", "create", "--name=one", *placed, "--", *SERVER)
        time.sleep(SETTLE)
        seconds, cpu = _cost(cluster, lambda: time.sleep(IDLE))
        idle = cpu / seconds
        seconds, cpu = _cost(cluster, lambda: _update(cluster, "one", REPLACEMENTS))
        replacement = (cpu - idle * seconds) / REPLACEMENTS
        _, update = _cost(cluster, lambda: _update(cluster, "web", 1))
        cluster.partition()
        recovery, _ = _cost(cluster, cluster.heal)
        down = {record["node"] for record in cluster.events("node.down")}
        condemned = len(down) - len(cluster.cut_off)
    figures = (
        ("an idle worker, of a core", 100 * idle, "%", "<= 0.5"),
        ("another node replaces a task, CPU time above idle", 1000 * replacement, "ms", "<= 15"),
        ("all nodes replace a task, CPU time", update, "s", "<= 1.5"),
        ("recovery from a partition", recovery, "s", "<= 45"),
        ("healthy nodes marked Down", condemned, "", "<= 0"),
    )
    return [
        Row(what=f"{size} nodes: {what}", value=value, unit=unit, goal=goal)
        for what, value, unit, goal in figures
    ]


def _cost(cluster: ManyNodes, action: Callable[[], None]) -> tuple[float, float]:
    """Return the duration of an action, and the CPU time that it takes on the average worker."""
    state = cluster.lab.state
    daemons = [state.require(host).pid for host in cluster.hosts if host.startswith("w")]
    started = time.monotonic()
    before = [processor_seconds(pid) for pid in daemons]
    action()
    seconds = time.monotonic() - started
    used = [processor_seconds(pid) - start for pid, start in zip(daemons, before, strict=True)]
    progress(f"{seconds:.0f} s, {statistics.mean(used):.3f} CPU s")
    return seconds, statistics.mean(used)


def _update(cluster: ManyNodes, service: str, times: int) -> None:
    for number in range(times):
        options = ("--env-add", f"ROUND={number}", "--update-monitor=1s")
        cluster.swarm("service", "update", "-d", *options, service)
        time.sleep(1.0)
        state = ("service", "inspect", "--format", "{{.UpdateStatus.State}}", service)
        eventually(lambda words=state: cluster.swarm(*words).strip(), "completed")
    time.sleep(SETTLE)
