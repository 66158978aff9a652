"""Throughput and latency of an encrypted overlay, compared with Docker and a manual setup.

Where this kernel has no ESP it runs in an emulated machine under Debian's stock kernel: only the
shares of the floor mean anything there, the figures themselves are those of an emulator.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from support.namespaces import packets, stopwatch

sys.path.insert(0, str(Path(__file__).parents[1]))  # in the guest this is the program

from kernel import machine
from support.docker.mixed import engine_lab, engines_in
from support.namespaces.world import Child, World

from agent.dataplane import IpsecKey
from bench import traffic
from bench.table import Row, SkippedError, progress
from swarm.errors import HostError
from swarmctl.lab import processes
from swarmctl.lab.engine import IMAGE, DockerEngine, missing_programs

KEYS = [IpsecKey(lamport=number, key=bytes([number]) * 16) for number in (1, 2, 3)]
AEAD = "'rfc4106(gcm(aes))' 0x000102030405060708090a0b0c0d0e0f10111213 64"
"""As Docker's: AES-128-GCM, 64-bit ICV."""
GUEST_ROUNDS, GUEST_SECONDS, GUEST_PINGS = 10, 2.0, 200
TIMEOUT = 1800
ENGINE_SECONDS = 300
"""For each step of an engine under emulation."""


def run() -> Sequence[Row]:
    """Measure here, or in the emulated machine where this kernel lacks ESP."""
    traffic.require_tools()
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        try:
            return measure(Path(folder) / "here")
        except HostError:
            return _in_guest(Path(folder))


def measure(directory: Path) -> list[Row]:
    """Measure with this kernel.

    Raises:
        HostError: it has no ESP.
    """
    directory.mkdir()
    world = World(directory)
    try:
        ours = _overlay(world)
        baselines = {f"ESP, {traffic.BRIDGED}": _by_hand(world)}
        if lacking := missing_programs():
            progress(f"not compared with dockerd: {', '.join(lacking)} missing")
            return traffic.compare("encrypted: ", ours, baselines)
        with _engines(world, directory) as baselines["dockerd"]:
            return traffic.compare("encrypted: ", ours, baselines)
    finally:
        world.close()


def _overlay(world: World) -> tuple[Any, Any, str]:
    net = traffic.network_of(1, encrypted=True)
    one, two = world.pair()
    for node in (one, two):
        node.plane.put_network(net)
        node.plane.set_keys(KEYS)
    first = world.attach(one, net, "10.0.1.2/24")
    second = world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    return first, second, "10.0.1.3"


def _by_hand(world: World) -> tuple[Any, Any, str]:
    """The hand-made VXLAN, its UDP port sent through one association each way."""
    one, two = world.nodes[-2:]
    for node in (one, two):
        for source, target, spi in ((one, two, 0x101), (two, one, 0x102)):
            node.sh(
                f"ip xfrm state add src {source.vtep} dst {target.vtep} proto esp spi {spi} "
                f"mode transport aead {AEAD}"
            )
        there = two if node is one else one
        spi = 0x101 if node is one else 0x102
        node.sh(
            f"ip xfrm policy add dir out src {node.vtep} dst {there.vtep} proto udp "
            f"dport {traffic.PORT + 1} tmpl src {node.vtep} dst {there.vtep} proto esp spi {spi} "
            "mode transport"
        )
    return traffic.bridged((one, two), world.container, mtu=1424)


@contextmanager
def _engines(world: World, folder: Path) -> Iterator[tuple[Any, Any, str]]:
    """Start a swarm of two engines, with a task on each that is on an encrypted network."""
    first, second = world.container(), world.container()
    with engine_lab("benc") as lab:
        lab.build(["m1"])  # a lab needs a host; its daemon is in no cluster
        with engines_in(lab, ("d1", "d2"), folder) as engines:
            one, two = engines.values()
            docker = partial(one.docker, timeout=ENGINE_SECONDS)
            docker("swarm", "init", "--advertise-addr", one.address, "--dispatcher-heartbeat=90s")
            token = docker("swarm", "join-token", "-q", "worker").strip()
            two.docker("swarm", "join", "--token", token, one.address, timeout=ENGINE_SECONDS)
            docker("network", "create", "-d", "overlay", "-o", "encrypted", "secret")
            options = ("--detach", "--no-resolve-image", "--mode=global", "--network=secret")
            docker("service", "create", *options, "--endpoint-mode=dnsrr", IMAGE, "sleep", "10000")
            _enter_task(first, one)
            address = _enter_task(second, two)
            if not first.call(packets.ping_until, address, 25.0):
                raise RuntimeError("the engines' containers do not reach each other")
            yield first, second, address


def _enter_task(child: Child, engine: DockerEngine) -> str:
    """Move a child into the network namespace of an engine's only task; return its address."""
    running = partial(engine.docker, "ps", "-q")
    processes.wait_until(running, seconds=30, what=lambda: f"no task on {engine.host}", pause=5)
    (shown,) = json.loads(engine.docker("inspect", running().strip()))
    child.call(stopwatch.enter, str(engine.process_directory(shown["Id"]) / "ns/net"))
    return str(shown["NetworkSettings"]["Networks"]["secret"]["IPAddress"])


def _in_guest(folder: Path) -> list[Row]:
    try:
        cache = machine.prepare()
    except machine.UnavailableError as error:
        raise SkippedError(f"this kernel has no ESP, and no other can be had: {error}") from error
    share = folder / "share"
    share.mkdir()
    done = machine.run(
        [sys.executable, str(Path(__file__)), "/run/out/rows.json"],
        cache=cache,
        share=share,
        timeout=TIMEOUT,
        cores=2,
    )
    report = share / "rows.json"
    if not report.exists():
        raise RuntimeError(
            f"the guest left no result: {done.console[-500:]}\n{done.output[-3000:]}"
        )
    return [Row.from_dict(row) for row in json.loads(report.read_text(encoding="utf-8"))]


def main() -> None:
    """Measure in the guest and leave the rows in a file."""
    from kernel.conftest import Forked
    from kernel.test_engine import prepare_kernel

    prepare_kernel()
    Child.spawn = staticmethod(Forked)  # type: ignore[assignment]  # starting Python anew takes seconds here
    traffic.ROUNDS, traffic.SECONDS, traffic.PINGS = GUEST_ROUNDS, GUEST_SECONDS, GUEST_PINGS
    rows = measure(Path("/tmp/bench"))
    Path(sys.argv[1]).write_text(json.dumps([asdict(row) for row in rows]), encoding="utf-8")


if __name__ == "__main__":
    main()
