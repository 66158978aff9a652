"""DNS lookups per second from a container, beside a Docker swarm.

The clients run inside a service's task, or inside a container that is also on a bridge, whose
queries therefore pass Docker's resolver. The C library's ``getaddrinfo`` asks as applications do:
one lookup at a time, with a new socket, for IPv4 and IPv6, and following the container's
``resolv.conf``. ``dnsperf`` keeps many queries open on one socket. It competes with the server for
the CPU, so its rate varies with how the kernel schedules their threads.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import shutil
import socket
import struct
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from dns.rdatatype import AAAA, A

from bench.rounds import alternate, compare
from bench.swarms import NETWORK, PEER, SLEEP, Swarm, two_swarms
from bench.table import Row, SkippedError, progress
from swarm.linux.netns import in_netns
from swarmctl.lab.cluster import Lab

WINDOW = 20
"""The number of queries that ``dnsperf`` keeps open."""
ROUNDS = 20
ROUND_SECONDS = 0.5
STALL_SECONDS = 0.1
"""An answer that takes this long distorts the rate of its round, and is reported."""
LIFETIME = 600.0
"""Seconds after which a helper process ends by itself."""
SERVER = ("127.0.0.11", 53)

UPSTREAMS = ("ns1", "ns2")
"""Each client has a name server of its own. Two would exhaust the host's ports for masquerading."""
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


Workload = Callable[[Asker], tuple[int, float]]
"""Looks up names for one round, and returns the number of answers and the seconds they took."""


def run() -> Sequence[Row]:
    if not shutil.which("dnsperf"):
        raise SkippedError("needs dnsperf")
    with (
        tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder,
        two_swarms("dns", workers=0) as swarms,
        contextlib.ExitStack() as stack,
    ):
        upstreams = [stack.enter_context(_upstream_host(swarms[0].lab, name)) for name in UPSTREAMS]
        askers = [_start_askers(swarm, upstreams, Path(folder)) for swarm in swarms]
        containers, tasks = zip(*askers, strict=True)
        return list(_lookups(containers, tasks))


@contextlib.contextmanager
def _upstream_host(lab: Lab, name: str) -> Iterator[str]:
    """Add a host with a name server, and provide its address."""
    address = lab.add_bare(name).address
    with _process(_upstream, str(lab.state.netns(name)), address):
        yield address


def _start_askers(swarm: Swarm, upstreams: Sequence[str], folder: Path) -> tuple[Asker, Asker]:
    """Start a container and a task that ask, and the container ``web`` that they ask for."""
    shared = {path: path for path in ("/usr", "/lib", "/lib64") if Path(path).exists()}
    shared |= {sys.base_prefix: sys.base_prefix, str(folder): "/bench"}
    options = [f"--mount=type=bind,src={src},dst={dst},readonly" for src, dst in shared.items()]
    options.append("--stop-signal=KILL")
    for_container, for_task = (f"--dns={address}" for address in upstreams)
    swarm.create_service("asker", for_task, *options, *SLEEP)
    start = ("run", "-d", f"--network={NETWORK}", for_container, *options)
    for name in ("web", "container"):
        swarm.manager.docker(*start, f"--name={name}", *SLEEP)
    swarm.manager.docker("network", "create", "--driver=bridge", "plain")
    swarm.manager.docker("network", "connect", "plain", "container")
    swarm.await_tasks("asker", 1)
    (task,) = swarm.containers("asker")
    return Asker(swarm, "container", folder), Asker(swarm, task, folder)


def _lookups(containers: Sequence[Asker], tasks: Sequence[Asker]) -> Iterator[Row]:
    uncached = partial(_dnsperf, f"{UNCACHED}.example")
    for what, askers, workload in (
        ("getaddrinfo, a container's name", tasks, partial(_getaddrinfo, "web")),
        ("getaddrinfo, an external name", tasks, partial(_getaddrinfo, "a.example")),
        ("dnsperf, a container's name", tasks, partial(_dnsperf, "web")),
        ("dnsperf, an external name with a TTL of 0", tasks, uncached),
        ("the same from a container that is also on a bridge", containers, uncached),
    ):
        yield _compare(what, askers, workload)


def _compare(what: str, askers: Sequence[Asker], workload: Workload) -> Row:
    progress(what)

    def rate(asker: Asker) -> float:
        count, seconds = workload(asker)
        return count / seconds

    rates = alternate({asker: partial(rate, asker) for asker in askers}, ROUNDS)
    return compare(what, *rates.values(), unit="/s", peer=PEER, target=1)


def _getaddrinfo(name: str, asker: Asker) -> tuple[int, float]:
    python = os.path.realpath(sys.executable)
    report = asker.execute(python, "-IS", "-c", GETADDRINFO, name, str(ROUND_SECONDS))
    count, seconds = report.split()
    return int(count), float(seconds)


def _dnsperf(name: str, asker: Asker) -> tuple[int, float]:
    (asker.folder / "queries").write_text(f"{name} A\n", encoding="ascii")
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
