"""Attach and first packet of the whole system, and its traffic beside that of a Docker swarm.

A cluster of three daemons and, on the same machine, two Docker engines in a swarm of their own
(where ``docker.io`` is installed). An attach is the call of the API, managers and gossip included.
The first packet is a ping to a container on another host, which must have heard of the newcomer to
answer.
"""

from __future__ import annotations

import json
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from support.namespaces import packets
from support.namespaces.overlay import Child

from bench import traffic
from bench.rounds import alternate, compare
from bench.table import Row, progress
from swarm.api.overswarm.v1 import local_pb2
from swarmctl.lab.cluster import Lab
from swarmctl.lab.engine import IMAGE, DockerEngine, installed_version, missing_programs

TURNS = 30
RATES = 16
TCP = "TCP between two containers on two hosts"
FIRST = "attach call to the first answer across hosts"
OURS = "Overswarm"

Times = dict[str, list[float]]
Stream = Callable[[], float]
"""Sends one TCP stream, and returns its Gbit/s."""


def run() -> Sequence[Row]:
    """Measure ours, then theirs where there is one, and then the traffic of all alternately."""
    lab = Lab(f"bsys{os.getpid() % 10_000_000}")
    with tempfile.TemporaryDirectory(prefix="swarm-bench-") as folder, ExitStack() as stack:
        stack.callback(lab.down)
        lab.up()
        streams = {traffic.BRIDGED: _by_hand(lab, stack)}
        ours, streams[OURS] = stack.enter_context(_ours(lab))
        if not missing_programs():
            peer = f"dockerd {installed_version()}, same machine"
            streams[peer] = stack.enter_context(_theirs(lab, Path(folder)))
        speeds = _speeds(streams)
    goals = {"attach": "<= 20 ms", FIRST: "<= 60 ms", "detach": "<= 10 ms"}
    return [
        *speeds,
        *(
            Row(
                what=what,
                value=1000 * statistics.median(took),
                best=1000 * min(took),
                worst=1000 * max(took),
                count=len(took),
                unit="ms",
                goal=goals.get(what, ""),
            )
            for what, took in ours.items()
        ),
    ]


def _speeds(streams: dict[str, Stream]) -> list[Row]:
    rates = alternate(streams, RATES)
    ours = rates.pop(OURS)
    return [compare(TCP, ours, theirs, unit="Gbit/s", peer=name) for name, theirs in rates.items()]


def _by_hand(lab: Lab, stack: ExitStack) -> Stream:
    """Connect two further hosts of the lab with a bridge, VXLAN and veth."""
    hosts = [
        SimpleNamespace(vtep=lab.add_bare(name).address, sh=partial(lab.run, name, "sh", "-c"))
        for name in ("h1", "h2")
    ]
    return partial(traffic.tcp, *traffic.bridged(hosts, lambda: stack.enter_context(_container())))


@contextmanager
def _ours(lab: Lab) -> Iterator[tuple[Times, Stream]]:
    lab.run("m1", "swarm", "network", "create", "--attachable", "net1")
    found: Times = {"attach": [], FIRST: [], "detach": []}
    with _container() as far, lab.client("w1") as near, lab.client("w2") as other:
        address = _attach(other, far).addresses[0].split("/")[0]
        with _container() as keeper:
            _attach(near, keeper)  # so that the network is there already
            _ping(keeper, address)
            for _ in range(TURNS):
                with _container() as container:
                    began = time.perf_counter()
                    endpoint = _attach(near, container)
                    found["attach"].append(time.perf_counter() - began)
                    _ping(container, address)
                    found[FIRST].append(time.perf_counter() - began)
                    began = time.perf_counter()
                    near.local.DetachNamespace(
                        local_pb2.DetachNamespaceRequest(endpoint=endpoint.endpoint_id), timeout=30
                    )
                    found["detach"].append(time.perf_counter() - began)
            progress(f"ours: {_shown(found)}")
            yield found, partial(traffic.tcp, keeper, far, address)


@contextmanager
def _container() -> Iterator[Child]:
    container = Child("container")
    try:
        container.sh("ip link set lo up")
        yield container
    finally:
        container.close()


def _attach(client: Any, container: Child) -> Any:
    request = local_pb2.AttachNamespaceRequest(
        netns_path=container.netns, network=local_pb2.EndpointSettings(network="net1")
    )
    return client.local.AttachNamespace(request, timeout=30).endpoint


def _ping(container: Child, address: str) -> None:
    if not container.call(packets.ping_until, address, 20.0):
        raise RuntimeError(f"{address} never answers")


@contextmanager
def _theirs(lab: Lab, folder: Path) -> Iterator[Stream]:
    """Connect two containers in a swarm of two engines."""
    engines = [DockerEngine(lab, lab.add_bare(name).name, folder / name) for name in ("d1", "d2")]
    one, two = engines
    try:
        for engine in engines:
            engine.launch()
        for engine in engines:
            engine.await_ready()
        one.docker("swarm", "init", "--advertise-addr", one.address)
        token = one.docker("swarm", "join-token", "-q", "worker").strip()
        two.docker(
            "swarm",
            "join",
            "--token",
            token,
            "--advertise-addr",
            two.address,
            f"{one.address}:2377",
        )
        one.docker("network", "create", "-d", "overlay", "--attachable", "net1")
        two.docker("run", "-d", "--name", "far", "--network", "net1", IMAGE, "sleep", "600")
        shown = json.loads(two.docker("inspect", "far"))[0]
        address = shown["NetworkSettings"]["Networks"]["net1"]["IPAddress"]
        one.docker("run", "-d", "--name", "keeper", "--network", "net1", IMAGE, "sleep", "600")
        yield partial(_engine_stream, one, two, address)
    finally:
        for engine in engines:
            engine.destroy()


def _engine_stream(engine: DockerEngine, other: DockerEngine, address: str) -> float:
    other.run_in("far", "iperf3", "-s", "-1", "-D", "-B", address)
    words = ("iperf3", "-J", "-c", address, "-t", str(traffic.SECONDS), "-O", "0.3")
    result = json.loads(engine.run_in("keeper", *words).stdout)
    return float(result["end"]["sum_received"]["bits_per_second"] / 1e9)


def _shown(found: Times) -> dict[str, float]:
    return {key: round(statistics.median(values), 4) for key, values in found.items()}
