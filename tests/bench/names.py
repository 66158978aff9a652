"""Questions a container's name server answers, per second and how fast, with 10 and 10,000 names.

The server as it is in the agent, with a container of its own; one client process beside it in the
same namespace asks by UDP, and then one by one for the time of an answer. The floor is a server
that sends every datagram back, in the same process and loop, asked by the same client.

Then a real node is compared with a Docker swarm. The clients run inside a container of ``docker
run`` and inside a service's task. The C library's ``getaddrinfo`` asks as applications do: one
lookup at a time, with a new socket, for IPv4 and IPv6, and following the container's
``resolv.conf``. ``dnsperf`` keeps many queries open on one socket. It competes with the server for
the CPU, so its rate varies with how the kernel schedules their threads. The CPU time that the
daemon and the engine spend on each lookup varies less.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import os
import random
import re
import shutil
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import dns.message
import uvloop
from dns.rdatatype import AAAA, A

from agent.dns.names import NameRecord, NameTable
from agent.dns.service import DnsService
from bench.footprint import cpu_seconds_of
from bench.idle import node_processes
from bench.rounds import alternate, compare, compare_times
from bench.swarms import NETWORK, PEER, SLEEP, Swarm, two_swarms
from bench.table import Row, SkippedError, progress
from swarm.linux.capabilities import missing_privileges
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import missing_programs

SIZES = (10, 10_000)
SECONDS = 1.0
SINGLE = 2000
WINDOW = 20
"""Questions on the way at once, for the rate."""
FLOOD = 100
"""The same for a container that floods."""
ROUNDS = 10
ROUND_SECONDS = 0.5
STALL_SECONDS = 0.1
"""An answer that takes this long distorts the rate of its round, and is reported."""
LIFETIME = 600.0
"""Seconds after which a helper process ends by itself."""
SERVER = ("127.0.0.11", 53)

GOAL_MS = 1.0
UNCACHED = "uncached"
"""The upstream server gives names with this label a TTL of 0."""
GETADDRINFO = """
import socket, sys, time
count, began = 0, time.perf_counter()
while (seconds := time.perf_counter() - began) < float(sys.argv[2]):
    socket.getaddrinfo(sys.argv[1].encode(), None, type=socket.SOCK_STREAM)
    count += 1
print(count, seconds)
"""


class Asker(NamedTuple):
    """A container that sees this machine's programs, and the directory ``folder`` as ``/bench``."""

    swarm: Swarm
    container: str
    folder: Path

    def execute(self, *argv: str) -> str:
        return self.swarm.engines[0].docker("exec", self.container, *argv)

    @property
    def netns(self) -> str:
        return str(self.swarm.engines[0].process_directory(self.container) / "ns/net")


Workload = Callable[[Asker], tuple[int, float]]
"""Looks up names for one round, and returns the number of answers and the seconds they took."""


def run() -> Sequence[Row]:
    """Measure in a namespace of its own."""
    if missing_privileges():
        raise SkippedError("makes a network namespace: needs root")
    name = f"bench-dns{os.getpid()}"
    subprocess.run(["ip", "netns", "add", name], check=True)  # iproute2
    try:
        rows = uvloop.run(_measure(f"/run/netns/{name}"))
    finally:
        subprocess.run(["ip", "netns", "del", name], check=True)  # iproute2
    if lacking := missing_programs() + ([] if shutil.which("dnsperf") else ["dnsperf"]):
        progress(f"no comparison with Docker: {', '.join(lacking)} missing")
        return rows
    return [*rows, *_compare()]


async def _measure(netns: str) -> list[Row]:
    rows: list[Row] = []
    for size in SIZES:
        service = DnsService(_table(size), rng=random.Random(1))
        task = asyncio.ensure_future(service.run())
        await service.ready.wait()
        await service.serve("c", netns, networks=("n",), upstreams=())
        floor = await _echo(netns)
        question = _question(f"c{size // 2}")
        try:
            rate, took = await asyncio.to_thread(_ask, netns, SERVER, question)
            bare_rate, bare_took = await asyncio.to_thread(
                _ask, netns, floor.get_extra_info("sockname"), question
            )
        finally:
            floor.close()
            await service.stop("c")
            task.cancel()
            await asyncio.wait([task])
        progress(f"{size} names: {rate:.0f}/s, {took[0] * 1000:.3f} ms")
        rows += [
            Row(
                what=f"questions, {size} names",
                value=rate,
                unit="/s",
                floor=bare_rate,
                floor_name="an echo in the same loop",
            ),
            Row(
                what=f"time of an answer, {size} names",
                value=took[0] * 1000,
                best=took[1] * 1000,
                worst=took[2] * 1000,
                count=SINGLE,
                unit="ms",
                floor=bare_took[0] * 1000,
                floor_name="an echo in the same loop",
                goal=f"<= {GOAL_MS:g}",
            ),
        ]
    return rows


def _table(size: int) -> NameTable:
    table = NameTable()
    table.set_network("n", "net")
    for number in range(size):
        record = NameRecord(name=f"c{number}", addresses=(ip_address((10 << 24) + number),))
        table.put("n", f"e{number}", record)
    return table


class _Echo(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._transport.sendto(data, addr)


async def _echo(netns: str) -> asyncio.DatagramTransport:
    def bound() -> socket.socket:
        with in_netns(netns):
            made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            made.bind(("127.0.0.1", 0))
            return made

    listener = await asyncio.to_thread(bound)
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(_Echo, sock=listener)
    return transport


def _compare() -> list[Row]:
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder,
        two_swarms("dns", workers=0) as swarms,
    ):
        host = swarms[1].engines[0]
        netns = str(swarms[1].lab.state.netns(host.host))
        with _process(_upstream, netns, host.address):
            askers = [_start_askers(swarm, host.address, Path(folder)) for swarm in swarms]
            containers, tasks = zip(*askers, strict=True)
            rows = list(_lookups(containers, tasks))
        times = alternate({pair: partial(_time_under_flood, *pair) for pair in askers}, ROUNDS)
    what = "time of an answer while another container floods"
    return [*rows, compare_times(what, *times.values(), peer=PEER, target=1)]


def _time_under_flood(quiet: Asker, loud: Asker) -> float:
    """Return the median time of an answer. It depends on the cores that the new processes get."""
    with _process(_flood, loud.netns, _question("web")):
        _, (median, _, _) = _ask(quiet.netns, SERVER, _question("web"), seconds=0)
    return median


def _start_askers(swarm: Swarm, upstream: str, folder: Path) -> tuple[Asker, Asker]:
    """Start a container and a task that ask, and the container ``web`` that they ask for."""
    shared = {path: path for path in ("/usr", "/lib", "/lib64") if Path(path).exists()}
    shared |= {sys.base_prefix: sys.base_prefix, str(folder): "/bench"}
    options = [f"--mount=type=bind,src={src},dst={dst},readonly" for src, dst in shared.items()]
    options += [f"--dns={upstream}", "--stop-signal=KILL"]
    swarm.create_service("asker", *options, *SLEEP)
    for name in ("web", "container"):
        swarm.manager.docker(
            "run", "-d", f"--name={name}", f"--network={NETWORK}", *options, *SLEEP
        )
    swarm.await_tasks("asker", 1)
    (task,) = swarm.containers("asker")
    return Asker(swarm, "container", folder), Asker(swarm, task, folder)


def _lookups(containers: Sequence[Asker], tasks: Sequence[Asker]) -> Iterator[Row]:
    for where, askers in (("a container", containers), ("a task", tasks)):
        what = f"a container's name, from {where}"
        yield from _rows(f"getaddrinfo, {what}", askers, partial(_getaddrinfo, "web"))
        yield from _rows(f"dnsperf, {what}", askers, partial(_dnsperf, ["web"]))
    different = [f"h{number}.*.example" for number in range(30_000)]
    for what, workload in (
        ("getaddrinfo, an external name", partial(_getaddrinfo, "a.example")),
        ("dnsperf, an external name with a TTL of 0", partial(_dnsperf, [f"{UNCACHED}.example"])),
        ("dnsperf, external names, all different", partial(_dnsperf, different)),
    ):
        yield from _rows(what, tasks, workload)


def _rows(what: str, askers: Sequence[Asker], workload: Workload) -> Iterator[Row]:
    """Compare the rate, and the CPU time of the daemon and the engine."""
    progress(what)

    def measure(asker: Asker, pids: Sequence[int]) -> tuple[float, float]:
        before = sum(map(cpu_seconds_of, pids))
        count, seconds = workload(asker)
        return count / seconds, 1e6 * (sum(map(cpu_seconds_of, pids)) - before) / count

    steps = {asker: partial(measure, asker, _servers(asker.swarm)) for asker in askers}
    ours, theirs = (zip(*results, strict=True) for results in alternate(steps, ROUNDS).values())
    yield compare(what, next(ours), next(theirs), unit="/s", peer=PEER, target=1)
    yield compare(
        "  CPU time of the server for each", next(ours), next(theirs), unit="us", peer=PEER
    )


def _servers(swarm: Swarm) -> list[int]:
    """Return the processes that can answer queries. containerd only works for ``docker exec``."""
    names = node_processes(swarm, "manager")
    return [pid for pid, name in names.items() if not name.startswith("containerd")]


def _getaddrinfo(name: str, asker: Asker) -> tuple[int, float]:
    python = os.path.realpath(sys.executable)
    report = asker.execute(python, "-IS", "-c", GETADDRINFO, name, str(ROUND_SECONDS))
    count, seconds = report.split()
    return int(count), float(seconds)


def _dnsperf(names: Sequence[str], asker: Asker) -> tuple[int, float]:
    """Ask for names in turn. A star in them stands for a new label in each round."""
    queries = "".join(f"{name} A\n" for name in names).replace("*", f"r{time.monotonic_ns()}")
    (asker.folder / "queries").write_text(queries, encoding="ascii")
    options = ("-s", SERVER[0], "-q", str(WINDOW), "-l", f"{ROUND_SECONDS:g}")
    report = asker.execute(str(shutil.which("dnsperf")), *options, "-d", "/bench/queries")
    good = re.search(r"Response codes:.*NOERROR (\d+)", report)
    seconds = re.search(r"Run time \(s\): +([\d.]+)", report)
    if good is None or seconds is None:
        raise ValueError(f"dnsperf got no answers:\n{report}")
    longest = re.search(r"max ([\d.]+)", report)
    if longest and float(longest[1]) >= STALL_SECONDS:
        progress(f"{asker.swarm.engines[0].host}: an answer took {longest[1]} s in this round")
    return int(good[1]), float(seconds[1])


def _question(name: str) -> bytes:
    return dns.message.make_query(name, "A").to_wire()


@contextlib.contextmanager
def _process(target: Callable[..., None], *args: object) -> Iterator[Any]:
    """Run a function in a process of its own, and provide the first thing that it sends."""
    context = multiprocessing.get_context("spawn")
    here, there = context.Pipe()
    process = context.Process(target=target, args=(there, *args))
    process.start()
    there.close()
    try:
        if not here.poll(60):
            raise TimeoutError(f"{target.__name__} does not answer")
        yield here.recv()
    finally:
        process.kill()
        process.join()


def _upstream(out: Connection, netns: str, address: str) -> None:
    """Answer every query for an IPv4 or IPv6 address, as cheaply as possible."""
    addresses = {A: ip_address("192.0.2.1").packed, AAAA: ip_address("2001:db8::1").packed}
    records = {
        (kind, ttl): struct.pack(">HHHIH", 0xC00C, kind, 1, ttl, len(address)) + address
        for kind, address in addresses.items()
        for ttl in (0, 60)
    }
    with in_netns(netns), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.bind((address, 53))
        channel.settimeout(LIFETIME)
        out.send(None)
        while True:
            data, client = channel.recvfrom(512)
            question = data[12 : data.index(0, 12) + 5]
            record = records[question[-3], 0 if UNCACHED.encode() in question else 60]
            channel.sendto(data[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + question + record, client)


def _flood(out: Connection, netns: str, question: bytes) -> None:
    with in_netns(netns), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.settimeout(5)
        channel.connect(SERVER)
        for _ in range(FLOOD):
            channel.send(question)
        out.send(None)
        end = time.monotonic() + LIFETIME
        while time.monotonic() < end:
            channel.recv(512)
            channel.send(question)


def _ask(
    netns: str, server: tuple[str, int], question: bytes, seconds: float = SECONDS
) -> tuple[float, tuple[float, float, float]]:
    """Ask from a process of its own: rate, and (median, shortest, longest) time of an answer."""
    with _process(_client, netns, server, question, seconds) as found:
        return found


def _client(
    out: Connection, netns: str, server: tuple[str, int], question: bytes, seconds: float
) -> None:
    with in_netns(netns), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as channel:
        channel.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 5, 0))
        channel.connect(server)
        times = []
        for _ in range(SINGLE):
            began = time.perf_counter()
            channel.send(question)
            reply = channel.recv(512)
            times.append(time.perf_counter() - began)
        if reply != question and not dns.message.from_wire(reply).answer:
            raise ValueError("the reply has no address")
        for _ in range(WINDOW):
            channel.send(question)
        count, began = 0, time.perf_counter()
        while time.perf_counter() - began < seconds:
            channel.recv(512)
            channel.send(question)
            count += 1
        rate = count / (time.perf_counter() - began)
    out.send((rate, (statistics.median(times), min(times), max(times))))
