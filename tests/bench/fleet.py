"""Hundreds and thousands of nodes: what they cost managers, and what a restart of a manager does to them.

Real manager processes on loopback serve simulated nodes. The leader is killed and started again under each number of
nodes; meanwhile another process creates networks. Compare the CPU times: everything else also depends on what the
simulated nodes and other programs take of this machine.

``python -m bench.fleet 1000 3000 --managers 3`` (in ``tests``) measures other numbers of nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import resource
import signal
import statistics
import sys
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

import grpc
import uvloop

from bench.allocations import _network, _request, _service
from bench.group import Group, Managed, managers
from bench.simulated_nodes import Fleet, SimulatedNode
from bench.table import Row, progress, render
from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.api.overswarm.v1 import scheduler_pb2_grpc

NODES: Final = (100, 1000, 3000)
IDLE_SECONDS: Final = 30.0
TASKS: Final = 1000
BATCH: Final = 250
RETURN_SECONDS: Final = 180.0
"""How long the nodes may take to open their sessions."""

PROBE_PAUSE: Final = 0.5

T = TypeVar("T")


def run() -> list[Row]:
    """Measure."""
    return measure(NODES, 1)


def measure(numbers: Sequence[int], manager_count: int) -> list[Row]:
    """Measure with growing numbers of nodes."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return uvloop.run(_measure(numbers, manager_count))


async def _measure(numbers: Sequence[int], manager_count: int) -> list[Row]:
    rows: list[Row] = []
    async with managers(manager_count) as group:
        clusters = await group.managers[0].control.ListClusters(control_pb2.ListClustersRequest())
        root = clusters.clusters[0].root_ca
        fleet = Fleet(
            managers=[each.address for each in group.managers],
            root=root.ca_cert.decode(),
            token=root.join_tokens.worker,
        )
        async with asyncio.TaskGroup() as tasks:
            running: list[asyncio.Task[None]] = []
            for number in numbers:
                rows += await _Step(group, fleet, number).measure(tasks, running)
            for task in running:
                task.cancel()
    return rows


@dataclass(frozen=True, slots=True, kw_only=True)
class _Usage:
    """What a manager has used so far."""

    manager: float
    """Seconds of CPU time of the process that runs Raft."""
    front: float
    """The same of the process that decrypts connections."""
    memory: float
    """MiB of both."""


@dataclass(slots=True)
class _Step:
    """The measurements with one number of nodes."""

    group: Group
    fleet: Fleet
    number: int

    async def measure(
        self, group: asyncio.TaskGroup, running: list[asyncio.Task[None]]
    ) -> Iterable[Row]:
        fleet, count = self.fleet, self.number - len(self.fleet.nodes)
        leader = await self.group.leader()
        progress(f"{self.number} nodes: {count} join")
        began, before = time.monotonic(), _usage(leader)
        running += await fleet.join(count, group)
        await self._all_ready()
        joined, after = time.monotonic() - began, _usage(leader)
        rows = [self._row("nodes that join", count / joined, "/s")]
        rows += self._cpu_rows("CPU time to join", before, after, count, "ms", 1000)

        progress(f"{self.number} nodes: idle for {IDLE_SECONDS:.0f} s")
        await asyncio.sleep(3)  # what opening the sessions has caused ends first
        before, beats = _usage(leader), fleet.heartbeats
        await asyncio.sleep(IDLE_SECONDS)
        after, beats = _usage(leader), fleet.heartbeats - beats
        rows += self._cpu_rows("idle: cores", before, after, IDLE_SECONDS, "cores", 1)
        rows += [
            self._row("  heartbeats", beats / IDLE_SECONDS, "/s"),
            self._row("  memory", after.memory, "MiB"),
        ]

        progress(f"{self.number} nodes: {TASKS} tasks")
        rows.append(
            self._row(
                f"{TASKS} tasks, until the last node has its own", await self._deploy(leader), "s"
            )
        )
        rows += await self._remove_node(leader)
        rows += await self._restart(leader)
        return rows

    def _row(
        self, what: str, value: float, unit: str, goal: str = "", worst: float | None = None
    ) -> Row:
        progress(f"  {what}: {value:.4g} {unit}")
        return Row(
            what=f"{self.number} nodes: {what}", value=value, worst=worst, unit=unit, goal=goal
        )

    def _cpu_rows(
        self, what: str, before: _Usage, after: _Usage, per: float, unit: str, factor: float
    ) -> list[Row]:
        return [
            self._row(f"{what}, manager", (after.manager - before.manager) / per * factor, unit),
            self._row(f"{what}, front", (after.front - before.front) / per * factor, unit),
        ]

    async def _all_ready(self) -> None:
        missing = await self.fleet.wait(lambda node: node.opened.is_set(), RETURN_SECONDS)
        if missing:
            reasons = self.fleet.failures.most_common(5)
            raise RuntimeError(f"{missing} of {self.number} nodes have no session: {reasons}")

    async def _deploy(self, leader: Managed) -> float:
        """Create tasks on all nodes; return the seconds until the last node has its own."""
        network = await _network(leader, f"n{self.number}", f"10.{64 + self.number % 64}.0.0/16")
        service = await _service(leader, f"s{self.number}", network)
        scheduler: Any = scheduler_pb2_grpc.SchedulerStub(leader.channel)  # type: ignore[no-untyped-call]
        nodes = [node.id for node in self.fleet.nodes]
        expected = TASKS + sum(node.tasks for node in self.fleet.nodes)
        began = time.monotonic()
        for first in range(0, TASKS, BATCH):
            answer = await scheduler.CreateTasks(_request(service, nodes, first, BATCH), timeout=60)
            if not answer.committed:
                raise RuntimeError(str(answer.results[0]))
        while sum(node.tasks for node in self.fleet.nodes) < expected:
            if time.monotonic() > began + RETURN_SECONDS:
                raise RuntimeError("not all nodes have received their tasks")
            await asyncio.sleep(0.01)  # it takes tenths of a second
        return time.monotonic() - began

    async def _remove_node(self, leader: Managed) -> list[Row]:
        """Remove a node, so that all others get new network keys several times."""
        progress(f"{self.number} nodes: one is removed")
        removed, known = SimulatedNode(self.fleet), self.fleet.nodes[0].keys
        await removed.join()
        self.fleet.failures.clear()
        began, before = time.monotonic(), _usage(leader)
        await leader.control.RemoveNode(control_pb2.RemoveNodeRequest(node_id=removed.id))
        if await self.fleet.wait(lambda node: known.isdisjoint(node.keys), RETURN_SECONDS):
            raise RuntimeError("not all nodes have received new keys")
        return [
            self._row("node removed, until all keys are new", time.monotonic() - began, "s"),
            self._row("  CPU time of that", _usage(leader).manager - before.manager, "s"),
            self._row("  failed attempts", sum(self.fleet.failures.values()), ""),
        ]

    async def _restart(self, leader: Managed) -> list[Row]:
        """Kill the leader and start it again."""
        progress(f"{self.number} nodes: restart of the leader")
        self.fleet.failures.clear()
        async with _probe(leader) as probe:
            began = time.monotonic()
            await leader.end(kill=True)
            await leader.start()
            started, starting = time.monotonic(), _usage(leader)
            leader = await self.group.leader()
            before = _usage(leader)
            await self._all_ready()
            returned, after = time.monotonic(), _usage(leader)
        events = [event for each in self.group.managers for event in _log(each)]
        simulated = {node.id for node in self.fleet.nodes}
        down = sum(each["event"] == "node.down" and each["node"] in simulated for each in events)
        late = [event for event in events if event["event"] == "raft.late"]
        longest = max((event["seconds"] for event in late), default=0)
        busy = max((event["busy"] for event in late), default=0)
        return [
            self._row("leader killed, until it serves", started - began, "s"),
            self._row("  CPU time of that", starting.manager, "s"),
            self._row("  until all nodes have a session", returned - began, "s"),
            *self._cpu_rows("  CPU time per session", before, after, self.number, "ms", 1000),
            self._row("  failed attempts", sum(self.fleet.failures.values()), ""),
            self._row("  nodes declared down", down, "", goal="<= 0"),
            self._row(
                "  network create meanwhile",
                statistics.median(probe) * 1000,
                "ms",
                worst=max(probe) * 1000,
            ),
            self._row(
                "longest delay of Raft, if above 100 ms", longest * 1000, "ms", goal="<= 100"
            ),
            self._row("  CPU time of the manager in one", busy * 1000, "ms"),
        ]


def _usage(managed: Managed) -> _Usage:
    assert managed.process is not None  # it runs
    pid = managed.process.pid
    (front,) = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split()
    return _Usage(
        manager=_cpu_seconds(pid),
        front=_cpu_seconds(int(front)),
        memory=_mib(pid) + _mib(int(front)),
    )


def _cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _mib(pid: int) -> float:
    """Return the memory of a process, with its share of what several use."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii").splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("Pss:"))


def _log(managed: Managed) -> Iterable[dict[str, Any]]:
    with (managed.directory / "log").open(encoding="utf-8") as file:
        for line in file:
            if line.startswith("{"):
                yield json.loads(line)


# Commands of users, from a process of their own


@contextlib.asynccontextmanager
async def _probe(managed: Managed) -> AsyncIterator[list[float]]:
    """Create networks while the block runs; afterwards the list has the seconds that each took."""
    times: list[float] = []
    socket = managed.directory / "r/manager/control.sock"
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.fleet", "--probe", f"unix:{socket}"),
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None  # it is a pipe
    try:
        await process.stdout.readline()
        yield times
        process.terminate()
        times += json.loads(await process.stdout.read())
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def _create_networks(target: str) -> None:
    """Create networks until SIGTERM; print the seconds that each took since the manager has started again."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    times: list[float] = []
    with contextlib.suppress(KeyboardInterrupt):
        sys.stdout.write("ready\n")
        sys.stdout.flush()
        while True:
            with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(target) as channel:
                control: Any = control_pb2_grpc.ControlStub(channel)  # type: ignore[no-untyped-call]
                while True:
                    request = control_pb2.CreateNetworkRequest()
                    request.spec.annotations.name = f"probe-{os.getpid()}-{time.monotonic_ns()}"
                    began = time.monotonic()
                    control.CreateNetwork(request, timeout=60)
                    times.append(time.monotonic() - began)
                    time.sleep(PROBE_PAUSE)
            times.clear()
            time.sleep(PROBE_PAUSE)
    sys.stdout.write(json.dumps(times))


def main() -> None:
    """Measure what the command line says."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nodes", nargs="*", type=int, default=NODES)
    parser.add_argument("--managers", type=int, default=1)
    parser.add_argument("--probe", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.probe:
        _create_networks(options.probe)
    else:
        render("Fleet", measure(options.nodes, options.managers))


if __name__ == "__main__":
    main()
