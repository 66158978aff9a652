"""Measures the load of thousands of nodes on managers, and the effect of a manager restart.

Real manager processes on loopback serve simulated nodes. The leader is killed and started again
under each number of nodes; meanwhile another process creates networks. Compare the CPU times:
everything else also depends on what the simulated nodes and other programs take of this machine.

``python -m bench.fleet 1000 3000 --managers 3`` (in ``tests``) measures other numbers of nodes, and
``--failover`` only their return after the leader was killed. Its floor is the time that the same
nodes need for one mutual TLS handshake each with a server that does nothing else.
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
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import grpc
import uvloop

from bench.group import Group, Managed, managers
from bench.simulated_nodes import CONNECTING, Fleet, SimulatedNode
from bench.table import Row, progress, render
from swarm.api.docker.swarmkit import control_pb2, control_pb2_grpc
from swarm.api.overswarm.v1 import scheduler_pb2, scheduler_pb2_grpc
from swarm.contract import SCHEDULER_LABEL
from swarm.identity.certs import MANAGER_NAME
from swarm.identity.keystore import KeyStore
from swarm.net.tls import server_context

NODES: Final = (2000,)

RETURNED: Final = "until all nodes have a session"
IDLE_SECONDS: Final = 30.0
TASKS: Final = 1000
BATCH: Final = 250
RETURN_SECONDS: Final = 180.0
"""How long the nodes may take to open their sessions."""

PROBE_PAUSE: Final = 0.5
FAILURES_SHOWN: Final = 8

T = TypeVar("T")


def run() -> list[Row]:
    """Measure."""
    return measure(NODES, 1)


def measure(
    numbers: Sequence[int], manager_count: int, *, only_failover: bool = False
) -> list[Row]:
    """Measure with growing numbers of nodes."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return uvloop.run(_measure(numbers, manager_count, only_failover=only_failover))


async def _measure(numbers: Sequence[int], manager_count: int, *, only_failover: bool) -> list[Row]:
    measured: dict[int, list[Row]] = {}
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
                step = _Step(group, fleet, number, only_failover)
                measured[number] = await step.measure(tasks, running)
            for task in running:
                task.cancel()
        for each in group.managers:
            await each.end(kill=True)
        rows: list[Row] = []
        for number, found in measured.items():
            floor = await _bare_handshakes(group.managers[0], fleet.nodes[:number])
            rows += (
                replace(row, floor=floor, floor_name="one mutual TLS handshake per node")
                if row.what.endswith(RETURNED)
                else row
                for row in found
            )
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
    only_failover: bool

    async def measure(
        self, group: asyncio.TaskGroup, running: list[asyncio.Task[None]]
    ) -> list[Row]:
        fleet, count = self.fleet, self.number - len(self.fleet.nodes)
        leader = await self.group.leader()
        progress(f"{self.number} nodes: {count} join")
        began, before = time.monotonic(), _usage(leader)
        running += await fleet.join(count, group)
        await self._all_ready()
        joined, after = time.monotonic() - began, _usage(leader)
        rows = [self._row("nodes that join", count / joined, "/s")]
        rows += self._cpu_rows("CPU time to join", before, after, count, "ms", 1000)
        if not self.only_failover:
            rows += await self._idle(leader)
        progress(f"{self.number} nodes: {TASKS} tasks")
        rows.append(
            self._row(
                f"{TASKS} tasks, until the last node has its own", await self._deploy(leader), "s"
            )
        )
        if not self.only_failover:
            rows += await self._remove_node(leader)
        rows += await self._restart(await self.group.leader())
        return rows

    async def _idle(self, leader: Managed) -> list[Row]:
        progress(f"{self.number} nodes: idle for {IDLE_SECONDS:.0f} s")
        await asyncio.sleep(3)  # what opening the sessions has caused ends first
        before, beats = _usage(leader), self.fleet.heartbeats
        await asyncio.sleep(IDLE_SECONDS)
        after, beats = _usage(leader), self.fleet.heartbeats - beats
        return [
            *self._cpu_rows("idle: of a core", before, after, IDLE_SECONDS, "%", 100),
            self._row("  heartbeats", beats / IDLE_SECONDS, "/s"),
            self._row("  memory", after.memory, "MiB"),
        ]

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

    async def _all_ready(self, also: Callable[[SimulatedNode], bool] = lambda _: True) -> None:
        missing = await self.fleet.wait(
            lambda node: node.opened.is_set() and also(node), RETURN_SECONDS
        )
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
        self.fleet.handshakes = 0
        async with _probe(leader) as probe:
            before = {each: _usage(each) for each in self.group.managers}
            before[leader] = _Usage(manager=0, front=0, memory=0)
            sessions = {node: node.sessions for node in self.fleet.nodes}
            began, own = time.monotonic(), time.process_time()
            await leader.end(kill=True)
            await leader.start()
            started, starting = time.monotonic(), _usage(leader)
            before[leader] = replace(before[leader], manager=starting.manager)
            await self._all_ready(lambda node: node.sessions > sessions[node])
            returned, own = time.monotonic(), time.process_time() - own
            after = {each: _usage(each) for each in self.group.managers}
        leader = await self.group.leader()
        followers = sum(
            after[each].manager + after[each].front - before[each].manager - before[each].front
            for each in self.group.managers
            if each is not leader
        )
        for reason, count in self.fleet.failures.most_common(FAILURES_SHOWN):
            progress(f"  {count} times: {reason}")
        events = [event for each in self.group.managers for event in _log(each)]
        simulated = {node.id for node in self.fleet.nodes}
        down = sum(each["event"] == "node.down" and each["node"] in simulated for each in events)
        late = [event for event in events if event["event"] == "raft.late"]
        longest = max((event["seconds"] for event in late), default=0)
        busy = max((event["busy"] for event in late), default=0)
        return [
            self._row("leader killed, until it serves", started - began, "s"),
            self._row("  CPU time of that", starting.manager, "s"),
            self._row(f"  {RETURNED}", returned - began, "s"),
            *self._cpu_rows(
                "  CPU time per session", before[leader], after[leader], self.number, "ms", 1000
            ),
            self._row("  CPU time per session, followers", followers / self.number * 1000, "ms"),
            self._row("  CPU time per session, simulated node", own / self.number * 1000, "ms"),
            self._row("  failed attempts", sum(self.fleet.failures.values()), ""),
            self._row("  TLS handshakes", self.fleet.handshakes, ""),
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


async def _network(leader: Managed, name: str, subnet: str) -> str:
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = name
    request.spec.ipam.configs.add(subnet=subnet)
    return str((await leader.control.CreateNetwork(request, timeout=20)).network.id)


async def _service(leader: Managed, name: str, network: str) -> str:
    request = control_pb2.CreateServiceRequest()
    spec = request.spec
    spec.annotations.name = name
    spec.annotations.labels[SCHEDULER_LABEL] = "bench"
    spec.task.container.image = "nginx:1.27"
    spec.task.container.env.extend(["A=1", "B=2"])
    spec.task.networks.add(target=network)
    spec.replicated.replicas = TASKS
    return str((await leader.control.CreateService(request, timeout=20)).service.id)


def _request(
    service: str, nodes: list[str], first: int, size: int
) -> scheduler_pb2.CreateTasksRequest:
    request = scheduler_pb2.CreateTasksRequest(atomic=True, request_id=f"{service}/{first}")
    for number in range(first, first + size):
        request.placements.add(
            node_id=nodes[number % len(nodes)], service_id=service, slot=number + 1
        )
    return request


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


# The floor


async def _bare_handshakes(managed: Managed, nodes: Sequence[SimulatedNode]) -> float:
    """Return the seconds for all nodes to handshake with a server using a manager certificate."""
    progress(f"{len(nodes)} nodes: bare handshakes")
    async with _child("--accept", str(managed.directory / "s/certificates")) as (_, output):
        port = int(await output.readline())
        waiting = iter(nodes)

        async def connect() -> None:
            for node in waiting:
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", port, ssl=node.context, server_hostname=MANAGER_NAME
                )
                await reader.readexactly(1)  # the server has checked the certificate
                writer.transport.abort()

        began = time.monotonic()
        async with asyncio.timeout(RETURN_SECONDS):
            await asyncio.gather(*(connect() for _ in range(CONNECTING)))
        return time.monotonic() - began


async def _accept(certificates: Path) -> None:
    """Print a port, and send one byte to each client that connects to it."""

    class Greeter(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            transport.write(b"\0")

    credentials = KeyStore(certificates).load()
    assert credentials is not None  # the manager has run
    server = await asyncio.get_running_loop().create_server(
        Greeter, "127.0.0.1", 0, ssl=server_context(credentials)
    )
    sys.stdout.write(f"{server.sockets[0].getsockname()[1]}\n")
    sys.stdout.flush()
    await server.serve_forever()


@contextlib.asynccontextmanager
async def _child(
    *arguments: str,
) -> AsyncIterator[tuple[asyncio.subprocess.Process, asyncio.StreamReader]]:
    """Run this module in another process while the block runs; yield the process and its output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench.fleet", *arguments),
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None  # it is a pipe
    try:
        yield process, process.stdout
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


# Commands of users, from a process of their own


@contextlib.asynccontextmanager
async def _probe(managed: Managed) -> AsyncIterator[list[float]]:
    """Create networks while the block runs; afterwards the list has the seconds that each took."""
    times: list[float] = []
    socket = managed.directory / "r/manager/control.sock"
    async with _child("--probe", f"unix:{socket}") as (process, output):
        await output.readline()
        yield times
        process.terminate()
        times += json.loads(await output.read())


def _create_networks(target: str) -> None:
    """Create networks until SIGTERM; print the duration of each since the manager's restart."""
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
    parser.add_argument(
        "--failover", action="store_true", help="skip the idle time and the removal of a node"
    )
    parser.add_argument("--probe", help=argparse.SUPPRESS)
    parser.add_argument("--accept", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.probe:
        _create_networks(options.probe)
    elif options.accept:
        uvloop.run(_accept(options.accept))
    else:
        render("Fleet", measure(options.nodes, options.managers, only_failover=options.failover))


if __name__ == "__main__":
    main()
