"""Measures migration from Docker: downtime on three hosts, and the conversion of 10,000 tasks.

Each host is a manager with a firewall, a task, a proxy with Docker's socket, and a standalone
client. Clients try every 50 ms. The peer is a restart of Docker on one of these hosts.

For the conversion, the files are generated, at the worst moment: a snapshot with all objects, and a
log of 9,999 entries after it, just before Docker would write the next snapshot. ``SERVICES`` in the
environment changes the size.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise, product, takewhile
from pathlib import Path

from support.docker import docker_files as files
from support.docker.docker_swarm import DockerSwarm, docker_swarm

from bench.table import Row, progress
from manager.store import Store
from swarm.api.overswarm.v1 import backup_pb2
from swarm.linux.netns import in_netns

SERVICES = int(os.environ.get("SERVICES", "1000"))
REPLICAS = 10
NODES = 100
NETWORKS = 50
ATTEMPT_SECONDS = 0.2
MAX_SECONDS = 180
AFTERMATH_SECONDS = 10
"""Docker's nodes drop the records of a killed engine some seconds later."""
HOSTS = ("m1", "m2", "m3")

Probe = tuple[Path, Callable[[], None]]


def run() -> list[Row]:
    """Measure."""
    return [*_interruption(), *_conversion()]


def _interruption() -> list[Row]:
    progress("starting a Docker swarm")
    with docker_swarm("bmig", managers=HOSTS, daemons=HOSTS) as swarm:
        _deploy(swarm)
        state = swarm.mixed.cluster.lab.state

        def port(host: str, number: int) -> Probe:
            return state.underlay_netns, partial(_fetch, swarm[host].address, number)

        def path(source: str, target: str) -> Probe:
            netns = swarm[source].process_directory(f"client-{source}") / "ns/net"
            return netns, lambda: _fetch(_resolve(f"on-{target}"), 8080)

        progress("restarting Docker")
        with _gaps({"restart": port("m3", 5432)}) as peer:
            swarm["m3"].stop()
            swarm["m3"].start()
        swarm.await_ready_to_migrate(proxy=3, mesh=1, **{f"on-{host}": 1 for host in HOSTS})
        for host in HOSTS:
            swarm.mixed.idle(host, f"client-{host}", "blue")
        probes = {("path", *pair): path(*pair) for pair in product(HOSTS, repeat=2)}
        probes |= {(number, host): port(host, number) for host in HOSTS for number in (80, 5432)}
        longest = defaultdict(float)
        for host in HOSTS:
            progress(f"migrating {host}")
            with _gaps(probes) as gaps:
                mesh_gap = _migrate(swarm, host, port(host, 8000))
                if host != HOSTS[0]:
                    swarm.ours("node", "promote", host)
                    swarm.migrate(host)
            gaps[8000, host] = mesh_gap
            progress(", ".join(f"{key}: {gap:.1f} s" for key, gap in gaps.items() if gap > 1))
            for (kind, *_), gap in gaps.items():
                longest[kind] = max(longest[kind], gap)
    row = partial(Row, unit="s", floor=peer["restart"], floor_name="a task when Docker restarts")
    return [
        row(what="a container cannot reach a task by name", value=longest["path"], goal="<= 5 s"),
        row(what="a port of the routing mesh is away", value=longest[8000], goal="<= 10 s"),
        row(what="a host-mode port is away", value=longest[5432], goal="<= 10 s"),
        row(what="the port of a proxy with the socket is away", value=longest[80], goal="<= 10 s"),
    ]


def _deploy(swarm: DockerSwarm) -> None:
    swarm.raise_firewalls()
    swarm["m1"].docker("network", "create", "-d", "overlay", "--attachable", "blue")
    for host in HOSTS:
        placement = f"--constraint=node.hostname=={host}"
        swarm.service(
            f"on-{host}", "--network=blue", placement, "-pmode=host,published=5432,target=8080"
        )
    path = str(swarm["m1"].socket).replace("/m1/", "/{{.Node.Hostname}}/")
    mount = f"--mount=type=bind,src={path},dst=/docker.sock"
    swarm.service(
        "proxy", "--mode=global", "--network=blue", mount, "-pmode=host,published=80,target=8080"
    )
    swarm.service("mesh", "--endpoint-mode=vip", "-p8000:8080", "--constraint=node.hostname==m1")
    swarm.await_running(proxy=3, mesh=1)


def _migrate(swarm: DockerSwarm, host: str, mesh: Probe) -> float:
    """Return the mesh's gap. Docker's needs IPVS, so it counts from the step that would end it."""
    command, environment = swarm.mixed.cluster.lab.argv(host, ["swarm", "migrate"])
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        lines = list(takewhile(lambda line: "out of swarm mode" not in line, process.stdout))
        with _gaps({"mesh": mesh}, is_served=False) as gaps:
            lines += process.stdout
    assert process.returncode == 0, lines
    return gaps["mesh"]


@contextlib.contextmanager
def _gaps(probes: dict[object, Probe], *, is_served: bool = True) -> Iterator[dict]:
    """After the block, the result has each probe's longest time without a success."""
    gaps, stop = {}, threading.Event()
    stop.set()
    for probe in probes.values() if is_served else ():
        _successes(*probe, stop)
    stop.clear()
    began = time.monotonic()
    with ThreadPoolExecutor(len(probes)) as pool:
        watchers = {key: pool.submit(_successes, *probe, stop) for key, probe in probes.items()}
        try:
            yield gaps
            time.sleep(AFTERMATH_SECONDS if is_served else 0)
        finally:
            stop.set()
    gaps.update({key: _longest_gap(began, watcher.result()) for key, watcher in watchers.items()})


def _successes(netns: Path, attempt: Callable[[], None], stop: threading.Event) -> list[float]:
    """Return when attempts succeeded; the last one is after ``stop``."""
    times, deadline = [], time.monotonic() + MAX_SECONDS
    with in_netns(netns):
        while time.monotonic() < deadline:
            is_last = stop.is_set()
            with contextlib.suppress(OSError):
                attempt()
                times.append(time.monotonic())
                if is_last:
                    return times
            time.sleep(0.05)
    raise AssertionError(f"a client in {netns} is still not served")


def _longest_gap(began: float, times: list[float]) -> float:
    return max(
        after - before
        for before, after in pairwise([began, *(each for each in times if each > began)])
    )


def _resolve(name: str) -> str:
    question = b"\0\1\1\0\0\1" + bytes(6) + bytes([len(name)]) + name.encode() + b"\0\0\1\0\1"
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(ATTEMPT_SECONDS)
        client.sendto(question, ("127.0.0.11", 53))
        answer = client.recv(512)
    if answer[6:8] == bytes(2):
        raise OSError("no address")
    return socket.inet_ntoa(answer[-4:])


def _fetch(address: str, port: int) -> None:
    with socket.create_connection((address, port), ATTEMPT_SECONDS) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        if not client.recv(64).startswith(b"HTTP/"):
            raise OSError("no page")


def _conversion() -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="overswarm-bench-") as folder:
        progress("writing Docker's files")
        _write(Path(folder))
        progress("converting")
        began = time.perf_counter()
        report, compressed, mebibytes = _convert(folder)
        seconds = time.perf_counter() - began
    assert report["Findings"] == [], report["Findings"][:3]
    assert report["Counts"]["RunningTasks"] == SERVICES * REPLICAS
    state = backup_pb2.ClusterState.FromString(zlib.decompress(compressed))
    began = time.perf_counter()
    Store(clock_ns=lambda: 0).restore(state.index, state.snapshot)
    restoring = time.perf_counter() - began
    return [
        Row(
            what=(
                f"read, validate and convert {SERVICES:,} services with "
                f"{SERVICES * REPLICAS:,} tasks"
            ),
            value=seconds,
            unit="s",
            floor=restoring,
            floor_name="a manager loads the same state from its own snapshot",
            goal="<= 30 s",
        ),
        Row(what="peak memory of the conversion", value=mebibytes, unit="MiB", goal="<= 1024 MiB"),
    ]


def _convert(folder: str) -> tuple[dict, bytes, float]:
    """Return the report, the state and the peak memory in MiB."""
    # A child inherits its parent's peak, so a small process starts the conversion.
    measure = (
        "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True);"
        " print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss, file=sys.stderr)"
    )
    convert = [sys.executable, "-m", "manager.migrate", "--output=state", folder]
    result = subprocess.run(
        [sys.executable, "-c", measure, *convert], input=b"", capture_output=True, check=True
    )
    line, _, state = result.stdout.partition(b"\n")
    return json.loads(line), state, int(result.stderr.split()[-1]) / 1024


def _write(directory: Path) -> None:
    networks = [files.network(f"net{number}", number + 1) for number in range(NETWORKS)]
    nodes = [files.node(f"node{number}") for number in range(NODES)]
    services, tasks = [], []
    for number in range(SERVICES):
        network = networks[number % NETWORKS]
        service = files.service(f"service{number}", network.id, replicated={"replicas": REPLICAS})
        container = service.spec.task.container
        container.image = f"registry.example/team/service{number}:1.0@sha256:{os.urandom(32).hex()}"
        container.env.extend(f"SETTING_{each}={os.urandom(16).hex()}" for each in range(20))
        container.labels["com.docker.stack.namespace"] = network.id
        prefix = f"10.{number % NETWORKS + 1}.{number // NETWORKS + 1}"
        service.endpoint.virtual_ips.add(network_id=network.id, addr=f"{prefix}.100/16")
        services.append(service)
        for slot in range(1, REPLICAS + 1):
            node_id = nodes[len(tasks) % NODES].id
            task = files.task(service, slot, node_id=node_id, on=(network, f"{prefix}.{slot}/16"))
            task.endpoint.CopyFrom(service.endpoint)
            task.status.container.container_id = os.urandom(32).hex()
            tasks.append(task)
    log = files.Log()
    log.member(1, "m1")
    for task in tasks[1:]:
        log.add(task, action=files.UPDATE)
    everything = [*files.basics(), *nodes, *networks, *services, *tasks]
    files.write(directory, log, snapshots={1: files.snapshot_file(1, everything)})
