"""Throughput and latency of an encrypted overlay, compared with Docker and a manual setup.

Where this kernel has no ESP, it runs in an emulated machine under Debian's stock kernel. Its clock
counts instructions, so only the ratios are meaningful there. Rates are per elapsed second,
because the kernel may leave some of the encryption to other threads.
"""

from __future__ import annotations

import json
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from support.docker.mixed import engine_lab, engines_in
from support.namespaces import packets, stopwatch
from support.namespaces.overlay import Child, Overlay

from agent.dataplane import IpsecKey
from agent.dataplane.drivers import esp_socket
from bench import by_hand, exchanges, traffic
from bench.exchanges import Route
from bench.ipvs import run_emulated, use_aes_instructions
from bench.rounds import alternate, compare
from bench.table import Row, SkippedError, progress
from swarm.errors import HostError
from swarm.linux.netns import in_netns
from swarmctl.lab import processes
from swarmctl.lab.engine import IMAGE, DockerEngine, missing_programs

KEYS = [IpsecKey(lamport=number, key=bytes([number]) * 16) for number in (1, 2, 3)]
AEAD = "'rfc4106(gcm(aes))' 0x000102030405060708090a0b0c0d0e0f10111213 128"
"""Overswarm's cipher: AES-128-GCM with a 128-bit tag."""
ROUNDS = 100
DATAGRAMS = 30
DATAGRAM = bytes(1300)
OURS, DOCKER, BY_HAND = "Overswarm", "Docker", "the same hops by hand"
COMPARISONS = ((OURS, DOCKER), (BY_HAND, DOCKER), (OURS, BY_HAND))
ENGINE_SECONDS = 300
"""For each step of an engine under emulation."""


def run() -> Sequence[Row]:
    """Measure here, or in the emulated machine where this kernel lacks ESP."""
    if missing := missing_programs():
        raise SkippedError(f"needs {', '.join(missing)}")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder:
        try:
            return measure(Path(folder) / "here")
        except HostError:
            return run_emulated("bench.encrypted")


def measure(directory: Path) -> list[Row]:
    """Measure with this kernel.

    Raises:
        HostError: it has no ESP.
    """
    with closing(Overlay(directory)) as world:
        ours, mtu = _overlay(world)
        with _by_hand(world, mtu) as manual, _engines(world, directory) as docker:
            return list(_rows({OURS: ours, BY_HAND: manual, DOCKER: docker}))


def _rows(routes: Mapping[str, Route]) -> Iterator[Row]:
    stream = partial(exchanges.bulk, clock=time.perf_counter)
    round_trips = partial(exchanges.round_trips, clock=time.perf_counter)
    for what, unit, step in (
        ("TCP stream", "Gbit/s", stream),
        ("TCP round trips", "k/s", round_trips),
    ):
        progress(what)
        with ExitStack() as stack:
            steps = {}
            for name, route in routes.items():
                steps[name] = partial(step, stack.enter_context(route.open()))
            yield from _compare(what, unit, steps)
    steps = {name: partial(_datagrams, route) for name, route in routes.items()}
    yield from _compare("one-way UDP", "/s", steps)


def _compare(what: str, unit: str, steps: Mapping[str, Callable[[], float]]) -> Iterator[Row]:
    rates = alternate(steps, ROUNDS)
    for name, peer in COMPARISONS:
        target = 1 if (name, peer) == (OURS, DOCKER) else None
        yield compare(
            f"{what}, {name}", rates[name], rates[peer], unit=unit, peer=peer, target=target
        )


def _datagrams(route: Route) -> float:
    """Return the datagrams per second that arrive when they are sent one after the other."""
    with in_netns(route.server):
        server = socket.socket(type=socket.SOCK_DGRAM)
    with server, in_netns(route.client), socket.socket(type=socket.SOCK_DGRAM) as client:
        server.bind((route.address, 0))
        server.settimeout(10)
        client.connect(server.getsockname())
        start = time.perf_counter()
        for _ in range(DATAGRAMS):
            client.send(DATAGRAM)
            server.recv(len(DATAGRAM))
        return DATAGRAMS / (time.perf_counter() - start)


def _overlay(world: Overlay) -> tuple[Route, int]:
    """Return a route through an encrypted network that has a service, and its MTU."""
    net = traffic.network_of(1, encrypted=True)
    one, two = world.pair()
    for node in (one, two):
        node.plane.put_network(net)
        node.plane.set_keys(KEYS)
    first = world.attach(one, net, "10.0.1.2/24")
    second = world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    traffic.serve(world)
    for container in (first, second):
        by_hand.redirect_dns(container)
    (link,) = json.loads(first.sh("ip -json link show eth0"))
    return Route(first.netns, second.netns, "10.0.1.3"), link["mtu"]


@contextmanager
def _by_hand(world: Overlay, mtu: int) -> Iterator[Route]:
    """Send the hand-made VXLAN tunnel through ESP in UDP, in Overswarm's format."""
    paths = by_hand.build(world, mtu)
    port = esp_socket.PORTS[0]
    options = f"flag esn replay-window 4096 aead {AEAD} encap espinudp {port} {port} 0.0.0.0"
    with ExitStack() as stack:
        for host, local in zip(paths.hosts, by_hand.VTEPS, strict=True):
            with in_netns(host.netns):
                stack.enter_context(esp_socket.create(ip_address(local)))
            for source, target in (by_hand.VTEPS, by_hand.VTEPS[::-1]):
                ends = f"src {source} dst {target}"
                association = f"{ends} proto esp spi 256 mode transport"
                host.sh(f"ip xfrm state add {association} {options}")
                if source == local:
                    host.sh(
                        f"ip xfrm policy add dir out {ends} proto udp dport 4789 tmpl {association}"
                    )
        yield paths.two_nodes


@contextmanager
def _engines(world: Overlay, folder: Path) -> Iterator[Route]:
    """Start a swarm of two engines, with a task on each that is on an encrypted network."""
    first, second = world.container(), world.container()
    with engine_lab("benc") as lab:
        lab.forks_daemons = True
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
            yield Route(first.netns, second.netns, address)


def _enter_task(child: Child, engine: DockerEngine) -> str:
    """Move a child into the network namespace of an engine's only task; return its address."""
    running = partial(engine.docker, "ps", "-q")
    processes.wait_until(running, seconds=30, what=lambda: f"no task on {engine.host}", pause=5)
    (shown,) = json.loads(engine.docker("inspect", running().strip()))
    child.call(stopwatch.enter, str(engine.process_directory(shown["Id"]) / "ns/net"))
    return str(shown["NetworkSettings"]["Networks"]["secret"]["IPAddress"])


def main() -> None:
    """Measure in the guest and leave the rows in a file."""
    from kernel.conftest import Forked
    from kernel.test_engine import prepare_kernel

    prepare_kernel()
    use_aes_instructions()
    Child.spawn = staticmethod(Forked)  # type: ignore[assignment]  # starting Python anew takes seconds here
    exchanges.ROUND_TRIPS, exchanges.BULK = 20, 1 << 18
    rows = measure(Path("/tmp/bench"))
    Path(sys.argv[1]).write_text(json.dumps([asdict(row) for row in rows]), encoding="utf-8")


if __name__ == "__main__":
    main()
