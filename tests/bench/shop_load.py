"""Measures the CPU time that the example application needs for a request or a transaction.

All processes of a swarm's hosts count, with their containers, and so do the client and
``ksoftirqd``. They share one core, because on several the result also depends on where the
scheduler puts them.

The daemons are a host's processes outside containers, including the engine. Rounds are a fraction
of a second long, so their median includes the daemons' frequent work, but not the rare, such as the
proxy's polls. The daemons' share of a core includes both.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPResponse
from pathlib import Path
from typing import NamedTuple

from support.namespaces import conversations
from support.waiting import eventually

from bench.footprint import own_cpu_seconds
from bench.ipvs import OURS, PEER
from bench.rounds import alternate, compare
from bench.shop import Shop
from bench.table import Row, progress
from swarm.linux.netns import in_netns
from swarmctl.lab.engine import DockerEngine
from swarmctl.lab.processes import processes_of

CONNECTIONS, REQUESTS = 8, 64
"""The requests that are open at a time, and those in a round."""
SESSIONS, SESSION_SECONDS = 4, 0.05
"""The sessions of ``pgbench``, and how long they run in a round."""
WARM_UP_ROUNDS = 4
TIMEOUT = 60
KTHREADD = 2
PGBENCH = ("sh", "-c", 'PGPASSWORD=$(cat /run/secrets/db_password) exec pgbench "$@"', "-")

Batch = Callable[[], int]
"""Does one round's work, and returns the number of requests or transactions."""
Load = Callable[[Shop], AbstractContextManager[Batch]]


class Round(NamedTuple):
    """Microseconds of CPU time for each unit of a load, with and without the daemons' time."""

    total: float
    without_daemons: float


class Costs(NamedTuple):
    """One swarm's rounds, and the percentage of a core that its daemons took during all rounds."""

    rounds: list[Round]
    daemons: float


def measure_load(what: str, shops: Mapping[str, Shop], load: Load, rounds: int) -> dict[str, Costs]:
    """Measure the CPU time for each unit of a load, by the name of the swarm."""
    progress(what)
    with ExitStack() as stack:
        stack.callback(os.sched_setaffinity, 0, os.sched_getaffinity(0))
        deferred = _named({KTHREADD}, "ksoftirqd")
        measures, daemons = {}, {}
        for name, shop in shops.items():
            batch = stack.enter_context(load(shop))
            daemons[name] = _host_processes(shop)
            _share_one_core({os.getpid(), *_with_descendants(daemons[name])})
            for _ in range(WARM_UP_ROUNDS):
                batch()
            measures[name] = partial(_round, batch, daemons[name], deferred)
        before = {name: _cpu_seconds(pids) for name, pids in daemons.items()}
        start = time.monotonic()
        results = alternate(measures, rounds)
        seconds = time.monotonic() - start
        used = {name: sum(_used_since(before[name]).values()) for name in shops}
    return {name: Costs(results[name], 100 * used[name] / seconds) for name in shops}


def cost(what: str, deployments: Sequence[Mapping[str, Costs]], part: str = "total") -> Row:
    """Compare one field of :class:`Round` across the rounds of all deployments."""

    def series(name: str) -> list[float]:
        return [getattr(result, part) for costs in deployments for result in costs[name].rounds]

    return compare(what, series(OURS), series(PEER), unit="us", peer=PEER)


def _round(batch: Batch, daemons: set[int], deferred: set[int]) -> Round:
    before = _cpu_seconds(_with_descendants(daemons | deferred))
    start = time.thread_time()
    count = batch()
    client = time.thread_time() - start
    time.sleep(0.005)  # the servers finish what the client does not wait for
    used = _used_since(before)
    total = client + sum(used.values())
    of_daemons = sum(used.get(pid, 0) for pid in daemons)
    return Round(1e6 * total / count, 1e6 * (total - of_daemons) / count)


def _used_since(before: Mapping[int, float]) -> dict[int, float]:
    return {pid: used - before[pid] for pid, used in _cpu_seconds(set(before)).items()}


def _cpu_seconds(pids: set[int]) -> dict[int, float]:
    found = {}
    for pid in pids:
        with suppress(OSError):  # it has ended
            found[pid] = own_cpu_seconds(pid)
    return found


def _host_processes(shop: Shop) -> set[int]:
    state = shop.site.lab.state
    return {pid for each in (shop.manager, shop.worker) for pid in processes_of(state, each.host)}


def _with_descendants(roots: set[int]) -> set[int]:
    found, pending = set(), set(roots)
    while pending:
        found.add(pid := pending.pop())
        with suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208  # in every round
                children = Path(f"/proc/{pid}/task/{thread}/children").read_bytes()
                pending |= set(map(int, children.split())) - found
    return found


def _share_one_core(pids: set[int]) -> None:
    core = {max(os.sched_getaffinity(0))}
    for pid in pids:
        with suppress(OSError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                os.sched_setaffinity(int(thread.name), core)


@contextmanager
def requests(shop: Shop, *, entry: Callable[[Shop], DockerEngine]) -> Iterator[Batch]:
    """Ask the proxy for a page with one database query, on connections that stay open."""
    request = b"GET /orders HTTP/1.1\r\nHost: shop\r\n\r\n"
    address, port = shop.site.proxy(entry(shop).host).split(":")

    def batch() -> int:
        for _ in range(REQUESTS // CONNECTIONS):
            for connection in connections:
                connection.sendall(request)
            for connection in connections:
                with HTTPResponse(connection) as response:
                    response.begin()
                    body = response.read()
                if response.status != 200:
                    raise RuntimeError(f"a request has failed: {response.status} {body!r}")
        return REQUESTS

    with ExitStack() as stack:
        with in_netns(shop.site.lab.state.underlay_netns):
            connect = partial(socket.create_connection, (address, int(port)), TIMEOUT)
            connections = [stack.enter_context(connect()) for _ in range(CONNECTIONS)]
        yield batch


@contextmanager
def transactions(shop: Shop, *, client: Callable[[Shop], DockerEngine]) -> Iterator[Batch]:
    """Run ``pgbench`` with its select-only script, and suspend it between the rounds.

    It reports nothing for so short a time, but each transaction is one TCP segment.
    """
    engine = client(shop)
    container = engine.docker("ps", "--quiet", "--filter=name=shop_load").strip()
    netns = conversations.engine_netns(engine, container)
    engine.docker("exec", container, *PGBENCH, "--initialize", "--init-steps=dtGvp", timeout=600)
    options = ("--select-only", "--no-vacuum", f"--client={SESSIONS}", "--time=86400")

    def segments() -> int:
        return conversations.statistics(netns)["TcpOutSegs"]

    def batch() -> int:
        before = segments()
        os.kill(pid, signal.SIGCONT)
        time.sleep(SESSION_SECONDS)
        os.kill(pid, signal.SIGSTOP)
        return segments() - before

    roots = _host_processes(shop)
    connected = segments() + 100 * SESSIONS
    engine.docker("exec", "--detach", container, *PGBENCH, *options)
    (pid,) = eventually(partial(_named, roots, "pgbench"), bool)
    try:
        eventually(segments, lambda count: count > connected)
        os.kill(pid, signal.SIGSTOP)
        yield batch
    finally:
        os.kill(pid, signal.SIGKILL)


def _named(roots: set[int], prefix: str) -> set[int]:
    found = set()
    for pid in _with_descendants(roots):
        with suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text().startswith(prefix):
                found.add(pid)
    return found
