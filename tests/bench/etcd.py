"""Compares etcd with embedded Raft in alternating runs, with three managers and etcd members.

Every write is ``network create`` through the leader's local socket. All processes share this
machine's processors and its one disk, and both kinds sync every write.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import defaultdict
from dataclasses import replace

from support.store.etcd import Etcd, running_etcd

from bench.failover import gap
from bench.group import Group, managers
from bench.rounds import compare_times
from bench.table import Row, of_times, progress
from bench.writes import latencies

ROUNDS = 10
KILLS = 6


def run() -> list[Row]:
    """Measure."""
    creates: dict[str, list[float]] = defaultdict(list)
    kills: dict[str, list[float]] = defaultdict(list)
    members: list[float] = []
    with running_etcd(3, durable=True) as etcd:
        asyncio.run(_measure(etcd, creates, kills, members))
    peer = "with embedded Raft"
    failover = compare_times(
        "leading manager SIGKILL to next write, etcd", kills["etcd"], kills["raft"], peer=peer
    )
    return [
        compare_times(
            "network create, etcd", creates["etcd"], creates["raft"], peer=peer, target=1
        ),
        replace(failover, goal="<= 100 ms"),
        of_times("leading etcd member SIGKILL to next write", members, goal="<= 3000 ms"),
    ]


async def _measure(
    etcd: Etcd,
    creates: dict[str, list[float]],
    kills: dict[str, list[float]],
    members: list[float],
) -> None:
    async with managers(3) as with_raft, managers(3, log=etcd.url) as with_etcd:
        groups = {"raft": with_raft, "etcd": with_etcd}
        for number in range(ROUNDS):
            progress(f"writes, round {number + 1} of {ROUNDS}")
            for kind, group in groups.items():
                control = (await group.leader()).control
                creates[kind].append(statistics.median(await latencies(control, f"r{number}")))
        for number in range(KILLS):
            progress(f"SIGKILL {number + 1} of {KILLS}")
            for kind, group in groups.items():
                kills[kind].append(await gap(group, [], kill=True))
            members.append(await _member_gap(with_etcd, etcd, f"m{number}"))


async def _member_gap(group: Group, etcd: Etcd, name: str) -> float:
    """Return how long the next write takes after the leading member of etcd was killed."""
    await group.settled()
    control = (await group.leader()).control
    await latencies(control, f"{name}-before", count=5)
    leader = next(each for each in etcd.members if etcd.leads(each))
    leader.stop()
    began = time.perf_counter()
    await latencies(control, f"{name}-after", count=1, warm=0)
    took = time.perf_counter() - began
    leader.start()
    await asyncio.sleep(2)  # it catches up
    return took
