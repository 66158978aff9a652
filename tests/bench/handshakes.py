"""Heartbeats between managers while strangers make 1000 TLS handshakes per second.

A heartbeat is a small call from one manager to the leader, on a connection that exists already: the
path of Raft's messages. The strangers repeat a recorded first message, so an attack costs them next
to nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import uvloop

from bench.group import Group, managers
from bench.table import Row, of_times, progress
from swarm.api.docker.swarmkit import health_pb2, health_pb2_grpc
from swarm.identity.keystore import KeyStore
from swarm.net.dialer import TlsDialer
from swarm.net.sockets import split_target

SECONDS: Final = 8.0
PAUSE: Final = 0.02
RATES: Final = (0, 300, 1000)


def run() -> list[Row]:
    """Measure."""
    return asyncio.run(_measure())


async def _measure() -> list[Row]:
    async with managers(3) as group, _follower(group) as heartbeat:
        leader = await group.leader()
        rows = []
        for rate in RATES:
            progress(f"{rate} handshakes per second")
            strangers = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "bench.handshakes", leader.address, str(rate)),
                env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
            )
            try:
                rows.append(of_times(f"heartbeat, {rate} handshakes/s", await _times(heartbeat)))
            finally:
                strangers.kill()
                await strangers.wait()
        return rows


@contextlib.asynccontextmanager
async def _follower(group: Group) -> AsyncIterator[Callable[[], Awaitable[object]]]:
    """Connect a follower to the leader; provide a small call."""
    leader = await group.leader()
    follower = next(each for each in group.running if each is not leader)
    credentials = KeyStore(follower.directory / "s" / "certificates").load()
    dialer = TlsDialer(directory=follower.directory / "h", credentials=credentials)
    dialing = asyncio.create_task(dialer.run())
    async with dialer.channel(leader.address) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check

        async def heartbeat() -> None:
            await check(health_pb2.HealthCheckRequest(), timeout=20)

        await heartbeat()
        yield heartbeat
    dialing.cancel()
    await asyncio.wait({dialing})


async def _times(call: Callable[[], Awaitable[object]]) -> list[float]:
    """Return the durations of calls, one after the other."""
    times = []
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        began = time.perf_counter()
        await call()
        times.append(time.perf_counter() - began)
        await asyncio.sleep(PAUSE)
    return times


# The strangers, in a process of their own


async def _attack(address: str, rate: float) -> None:
    """Begin ``rate`` handshakes per second, until this process is killed, or for a minute."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    first = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), first).do_handshake()
    hello = first.read()

    async def handshake() -> None:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(5):
                reader, writer = await asyncio.open_connection(*split_target(address))
                writer.write(hello)
                await reader.read(1)
                writer.close()

    loop = asyncio.get_running_loop()
    began, count = loop.time(), 0
    async with asyncio.TaskGroup() as group:
        while loop.time() < began + 60:
            while count < (loop.time() - began) * rate:
                group.create_task(handshake())
                count += 1
            await asyncio.sleep(0.002)


if __name__ == "__main__":
    uvloop.run(_attack(sys.argv[1], float(sys.argv[2])))
