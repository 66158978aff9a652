"""Measures what tasks use of this node, for the ``stats`` commands, the web page and the metrics.

The figures come from the kernel, so they are the same for every runtime and need no engine. Nothing
is read or kept between two requests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from agent.diagnostics.processes import find_members
from agent.networks import Networks
from swarm.errors import InvalidArgumentError
from swarm.linux import capacity
from swarm.linux.cgroup_usage import ContainerCgroups
from swarm.linux.traffic import ADDED_OR_ATTACHED, read_counters
from swarm.reports.stats import MAX_INTERVAL, MAX_MEASURED, StatsQuestion, TaskStats

_HOST: Final = Path("/proc/thread-self")


class _Start(NamedTuple):
    """A container, and the CPU time that it had used at the start of the interval."""

    process: Path
    cgroups: ContainerCgroups
    cpu_seconds: float | None
    time: float


async def answer_stats(question: StatsQuestion, networks: Networks | None) -> tuple[TaskStats, ...]:
    """Check a query's limits, and measure its tasks."""
    if len(question.containers) > MAX_MEASURED:
        raise InvalidArgumentError(f"a question may have at most {MAX_MEASURED} tasks")
    if not 0 <= question.interval <= MAX_INTERVAL:
        raise InvalidArgumentError(f"the interval must be between 0 and {MAX_INTERVAL:.0f} s")
    return await measure(question.containers, networks, question.interval)


async def measure(
    containers: Mapping[str, str], networks: Networks | None, interval: float = 0
) -> tuple[TaskStats, ...]:
    """Return the figures of those tasks whose containers have a process.

    Args:
        containers: the IDs of the containers, by task ID.
        networks: this node's networks, which know the names that users have given to interfaces.
        interval: the seconds over which to measure the CPU load. With 0, it remains unknown.
    """
    starts = await asyncio.to_thread(_begin, containers) if containers else {}
    if not starts:
        return ()
    interfaces: dict[str, set[str]] = {task_id: set() for task_id in starts}
    if networks is not None:
        for task_id, names in interfaces.items():
            names.update(own.interface for own in networks.local.index.by_task[task_id])
    await asyncio.sleep(interval)

    def finish_all() -> tuple[TaskStats, ...]:
        host_memory = capacity.memory_bytes()
        return tuple(
            _finish(task_id, start, interfaces[task_id], host_memory, has_interval=interval > 0)
            for task_id, start in starts.items()
        )

    return await asyncio.to_thread(finish_all)


def _begin(containers: Mapping[str, str]) -> dict[str, _Start]:
    members = find_members(set(containers.values()))
    starts = {}
    for task_id, container_id in containers.items():
        if container_id in members:
            pid, membership = members[container_id]
            cgroups = ContainerCgroups(membership, container_id)
            process = Path(f"/proc/{pid}")
            starts[task_id] = _Start(process, cgroups, cgroups.cpu_seconds(), time.monotonic())
    return starts


def _finish(
    task_id: str,
    start: _Start,
    interfaces: Collection[str],
    host_memory: int,
    *,
    has_interval: bool,
) -> TaskStats:
    cgroups = start.cgroups
    before, after = start.cpu_seconds, cgroups.cpu_seconds()
    cores = None
    # The time goes back if the engine has restarted the container.
    if has_interval and before is not None and after is not None and after >= before:
        cores = (after - before) / (time.monotonic() - start.time)
    memory_limit = cgroups.memory_limit()
    received, sent = _traffic(start.process, interfaces) or (None, None)
    read, written = cgroups.block_io() or (None, None)
    return TaskStats(
        task_id=task_id,
        cpu_seconds=after,
        cpu_cores=cores,
        cpu_limit=cgroups.cpu_limit(),
        memory=cgroups.memory(),
        memory_limit=None if memory_limit is None else min(memory_limit, host_memory),
        received=received,
        sent=sent,
        read=read,
        written=written,
        pids=cgroups.pids(),
    )


def _traffic(process: Path, interfaces: Collection[str]) -> tuple[int, int] | None:
    """Return the bytes that a container has received and sent, or None on the host's network.

    Tunnels and bridges that it has created itself are left out, or their bytes would count twice.
    """
    counters = read_counters(process, _HOST)
    if not counters:
        return None
    own = [
        values
        for name, values in counters.items()
        if name in interfaces or ADDED_OR_ATTACHED.fullmatch(name)
    ]
    return sum(it["rx_bytes"] for it in own), sum(it["tx_bytes"] for it in own)
