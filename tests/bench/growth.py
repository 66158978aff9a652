"""Requests about one object, in a cluster ten times the usual size.

Two managers, each with a swarm of its own, take turns with each request. Its time is that of all
processes on its way.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, Final

import aiohttp
import grpc.aio
from support.docker.docker_clients import docker_lab
from support.store.common_requests import Requests

from bench.rounds import compare_times
from bench.table import Row, progress
from swarm.contract import DOCKER_SOCKET

STACKS: Final = {"m1": 20, "m2": 200}
"""Each has a network, a config, two secrets, two services and ten tasks."""

ROUNDS: Final = 16
TARGET: Final = 0.8


def run() -> Sequence[Row]:
    """Measure on two managers."""
    with docker_lab("grow", *STACKS) as hosts:
        for host in STACKS:
            hosts.form(host)
        usual, large = asyncio.run(_measure(hosts.lab.state))
    rows = []
    for name, times in large.items():
        rows.append(compare_times(name, times, usual[name], peer="usual size", target=TARGET))
    return rows


async def _measure(state: Any) -> list[dict[str, list[float]]]:
    times: dict[str, dict[str, list[float]]] = {host: defaultdict(list) for host in STACKS}
    async with contextlib.AsyncExitStack() as stack:
        swarms, turn = [], asyncio.Lock()
        for host, count in STACKS.items():
            progress(f"{host}: {count} networks, {2 * count} services, {10 * count} tasks")
            connector = aiohttp.UnixConnector(str(state.run_dir(host) / DOCKER_SOCKET))
            http = aiohttp.ClientSession("http://docker", connector=connector)
            channel = grpc.aio.insecure_channel(state.socket(host))
            swarm = Requests(
                await stack.enter_async_context(http),
                await stack.enter_async_context(channel),
                partial(_timed, times[host], turn),
            )
            for number in range(count):
                await swarm.deploy(f"app{number}", replicas=5)
            swarms.append(swarm)
        progress(f"{ROUNDS} rounds")
        for _ in range(ROUNDS):
            await asyncio.gather(*(_round(swarm, turn) for swarm in swarms))
            swarms.reverse()  # the second shares the machine with the first one's scheduler
    return list(times.values())


async def _round(swarm: Requests, turn: asyncio.Lock) -> None:
    async with turn:
        await swarm.send_all()


async def _timed(
    times: dict[str, list[float]], turn: asyncio.Lock, name: str, request: Awaitable[Any]
) -> Any:
    turn.release()
    await turn.acquire()
    start = time.perf_counter()
    response = await request
    times[name].append(time.perf_counter() - start)
    return response
